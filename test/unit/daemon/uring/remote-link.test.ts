// Remote legs on the ring: their sockets as a device's thread has them.
import { closeSync } from 'node:fs';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';

import koffi from 'koffi';

import { ERRNO } from '../../../../core/base/errno.ts';
import { SILENT_LOG } from '../../../../core/base/ports.ts';
import { Prng } from '../../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../../core/base/units.ts';
import { REQ_OP, type ReqOp } from '../../../../core/block/op.ts';
import { SIZE } from '../../../../core/nbd/proto.ts';
import { writeSimpleReply } from '../../../../core/nbd/wire.ts';
import { RemoteLink } from '../../../../core/remote/link.ts';
import { RemoteRequest } from '../../../../core/remote/request.ts';
import { NODE_CLOCK } from '../../../../daemon/os/clock.ts';
import { createNodeLoop } from '../../../../daemon/os/node-loop.ts';
import { openRemoteLeg } from '../../../../daemon/remote/leg.ts';
import { MSG_NOSIGNAL, MSG_PEEK, OP } from '../../../../daemon/uring/abi.ts';
import { LinkPlace, UringLink } from '../../../../daemon/uring/remote-link.ts';
import type { Ring, RingOp } from '../../../../daemon/uring/ring.ts';
import { at } from '../../../sim/util/at.ts';
import { openOnPlane } from '../../../support/uring/remote-leg.ts';
import { nbdkit } from '../../../support/process/nbd-servers.ts';
import { FACTS } from '../../../support/nbd/remote-fixture.ts';
import { send, submit } from '../../../support/util/submit-bio.ts';
import { socketPair } from '../../../support/uring/socket-pair.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';
import { makePlane, pollingPlane, watchRing } from '../../../support/uring/data-plane.ts';

let socketPath = '';
let server: ReturnType<typeof nbdkit>;

beforeEach(async () => {
  const folder = tempDirectory();
  socketPath = join(folder, 'far.sock');
  server = await nbdkit(folder, 'far', 'memory', '64M').start();
});
afterEach(() => server.kill());

/** No machine is too busy for its time-out. */
const uriOf = (connections: number): string =>
  `nbd+unix:///?socket=${socketPath}&connections=${connections}&timeout=200`;

function fail(): never {
  throw new Error('the link is in use');
}

// Requests leave without a word of the ring where the socket takes them at once, and else when it does.
describe('a request', () => {
  const BLOCK = 8192;
  /** More than a socket takes while its server stands still. */
  const BLOCKS = 128;

  it('loses nothing to a socket that is full', async () => {
    const { plane, stop } = pollingPlane('remote');
    const { device, close } = await openOnPlane(plane, uriOf(1), false);
    const memory = plane.memory.pages(BLOCKS * BLOCK).bytes;
    const move = (op: ReqOp, i: number): Promise<number> =>
      submit(device, op, {
        sector: (i * BLOCK) / SECTOR_SIZE,
        bytes: memory.subarray(i * BLOCK, (i + 1) * BLOCK),
      });
    const all = Array.from({ length: BLOCKS }, (_, i) => i);
    const messages = { silent: 0, waiting: 0 };
    watchRing(plane, (_op, opcode, _fd, _address, _length, _offset, flags) => {
      if (opcode === OP.SENDMSG) messages[flags === MSG_NOSIGNAL ? 'waiting' : 'silent'] += 1;
      return undefined;
    });
    for (let round = 0; round < 5; round += 1) {
      server.signal('SIGSTOP');
      for (const i of all) memory.fill(i + round, i * BLOCK, (i + 1) * BLOCK);
      // One by one: each leaves in a message of its own while there is room.
      const writes: Promise<number>[] = [];
      for (const i of all) {
        writes.push(move(REQ_OP.WRITE, i));
        plane.poll();
      }
      server.signal('SIGCONT');
      expect(new Set(await Promise.all(writes))).toEqual(new Set([0]));
      memory.fill(0);
      expect(new Set(await Promise.all(all.map((i) => move(REQ_OP.READ, i))))).toEqual(
        new Set([0]),
      );
      expect(all.map((i) => memory[i * BLOCK + round])).toEqual(all.map((i) => (i + round) % 256));
    }
    expect(messages.silent).toBeGreaterThan(BLOCKS);
    expect(messages.waiting).toBeGreaterThanOrEqual(5);
    await close();
    await stop();
  });

  it('does not take for sent what found the socket full, when an older reply is told first', () => {
    const plane = makePlane(1, 'remote');
    const place = new LinkPlace(plane.memory);
    const prepared: (readonly [op: RingOp, flags: number])[] = [];
    let isFull = false;
    // A kernel that has done all it was given, and tells it when the test says so.
    const ring = {
      canWaitFirst: true,
      register: () => undefined,
      prepare: (op: RingOp, ...words: readonly number[]) => {
        op.inFlight = true;
        prepared.push([op, words.at(-1) ?? 0]);
      },
      setSilent: (op: RingOp) => void (op.isSilent = true),
      isWithKernel: () => true,
      hasEnded: () => isFull,
      forget: (op: RingOp) => void Object.assign(op, { inFlight: false, isSilent: false }),
    };
    const tell = ([op]: (typeof prepared)[number], result: number): void => {
      ring.forget(op);
      op.ended(result, 0);
    };
    let answered = 0;
    const owner = { linkLost: fail, linkReleased: fail, requestEnded: () => void (answered += 1) };
    const link = new RemoteLink(0, owner, false);
    const ask = (): void => {
      const request = new RemoteRequest();
      request.prepare(FACTS);
      link.start(request);
    };
    const [near, far] = socketPair();
    const host = {
      ...{ ring: ring as unknown as Ring, memory: plane.memory, links: 0, linkPlaces: [place] },
      ...{ looksBeforeSleeping: false, leavesReply: fail, sendsSilently: () => undefined },
      wantsFlush: (one: { flushReplies(): void }) => one.flushReplies(),
    };
    const transport = new UringLink(host, near, link);
    ask();
    transport.hasSent();
    isFull = true;
    ask();
    const reply = new DataView(place.gulp.buffer, place.gulp.byteOffset);
    writeSimpleReply(reply, 0, 0, 1, 0);
    // A receive, the first request, the second.
    tell(at(prepared, 0), SIZE.SIMPLE_REPLY);
    tell(at(prepared, 2), -ERRNO.EAGAIN);
    // The second request is sent again, and waits until there is room.
    expect([answered, prepared.at(-1)?.[1]]).toEqual([1, MSG_NOSIGNAL]);
    for (const fd of [near, far]) closeSync(fd);
    plane.close();
  });
});

// Nothing is lost, told twice or mixed up.
describe('a leg whose one reply stays in its unix socket until it is asked again', () => {
  const BLOCK = 4096;
  const SECTORS = BLOCK / SECTOR_SIZE;
  const BLOCKS = 64;
  const STEPS = 600;

  it('serves one request at a time and many together, in any order', async () => {
    const { plane, stop } = pollingPlane('remote');
    Object.defineProperty(plane, 'looksBeforeSleeping', { value: true });
    let looks = 0;
    watchRing(plane, (_op, opcode, _fd, _address, _length, _offset, flags) => {
      if (opcode === OP.RECV && flags === MSG_PEEK) looks += 1;
      return undefined;
    });
    const { device, close } = await openOnPlane(plane, uriOf(1), false);
    const random = new Prng(1);
    const memory = plane.memory.pages(BLOCKS * BLOCK).bytes;
    const model = new Uint8Array(BLOCKS);
    for (let step = 0; step < STEPS; step += 1) {
      // Each request has blocks of its own; one in four is longer than what is looked at.
      const many = random.below(10) < 7 ? 1 : 6;
      const asked = Array.from({ length: many }, async (_, i) => {
        const blocks = random.below(4) === 0 ? 8 : 1;
        const first = i * 8 + random.below(9 - blocks);
        const bytes = memory.subarray(first * BLOCK, (first + blocks) * BLOCK);
        const isWrite = random.below(2) === 0;
        const value = 1 + random.below(255);
        bytes.fill(value);
        const op = isWrite ? REQ_OP.WRITE : REQ_OP.READ;
        expect(await submit(device, op, { sector: first * SECTORS, bytes })).toBe(0);
        if (isWrite) model.fill(value, first, first + blocks);
        else {
          const seen = Array.from({ length: blocks }, (_, b) => bytes[b * BLOCK + BLOCK - 1]);
          expect(seen).toEqual([...model.subarray(first, first + blocks)]);
        }
      });
      await Promise.all(asked);
    }
    expect(looks).toBeGreaterThan(STEPS / 2);
    await close();
    await stop();
  });

  it('has it taken out before the thread sleeps, which then hears of a server that goes', async () => {
    const plane = makePlane(1, 'remote');
    Object.defineProperty(plane, 'looksBeforeSleeping', { value: true });
    let isPolling = true;
    const polling = (async () => {
      while (isPolling) {
        plane.poll();
        await turn();
      }
    })();
    const { device, close } = await openOnPlane(plane, uriOf(1), false);
    isPolling = false;
    await polling;
    let writes = 0;
    const bytes = plane.memory.bytes.subarray(0, BLOCK);
    const again = (): void =>
      send(device, REQ_OP.WRITE, { bytes }, () => {
        writes += 1;
        if (writes < 8) again();
        else process.kill(Number(server.pid), 'SIGKILL');
      });
    again();
    // The thread sleeps from here on, and ends when it has heard that the connection is gone.
    let { links } = plane;
    const set = (left: number): void => {
      links = left;
      if (left === 0) plane.stop();
    };
    Object.defineProperty(plane, 'links', { get: () => links, set });
    plane.run();
    expect(writes).toBe(8);
    await close();
  });
});

// A device's thread hears of it once.
describe('a connection that the network gives up, not its server,', () => {
  const MIB = 2 ** 20;
  /** More than the sockets of both sides take. */
  const WRITES = 24;
  const TCP = 6;
  const TCP_USER_TIMEOUT = 18;
  const setsockopt = koffi
    .load('libc.so.6')
    .func('int setsockopt(int fd, int level, int option, const void *value, uint32_t length)');

  it('is not taken for closed by the server: what it was sent may still take effect', async () => {
    const clients: Socket[] = [];
    const way = createServer((client) => {
      const behind = connect(socketPath);
      for (const socket of [client, behind]) socket.on('error', () => undefined);
      client.pipe(behind).pipe(client);
      clients.push(client);
    }).listen(0, '127.0.0.1');
    await new Promise((done) => way.once('listening', done));
    const { port } = way.address() as AddressInfo;
    const uri = `nbd://127.0.0.1:${port}/?timeout=3&connections=1`;
    const { plane, stop } = pollingPlane('remote');
    const fds = new Set<number>();
    watchRing(plane, (_op, opcode, fd) => {
      if (opcode === OP.RECV) fds.add(fd);
      return undefined;
    });
    const { device, close } = await openOnPlane(plane, uri, false);
    for (const fd of fds) setsockopt(fd, TCP, TCP_USER_TIMEOUT, Int32Array.of(500), 4);
    for (const client of clients) client.unpipe().pause();
    const { bytes } = plane.memory.pages(MIB);
    const ends = Array.from({ length: WRITES }, (_, i) =>
      submit(device, REQ_OP.WRITE, { sector: (i * MIB) / 512, bytes }),
    );
    expect(await Promise.all(ends)).not.toContain(0);
    await close();
    // An opening waits for longer than the fence of a connection that its server has closed.
    const options = { loop: createNodeLoop(), clock: NODE_CLOCK, log: SILENT_LOG, readOnly: false };
    await expect(openRemoteLeg(uri, options)).rejects.toThrow(
      'has not closed 1 earlier connection',
    );
    await stop();
    for (const client of clients) client.destroy();
    way.close();
  });
});

it('a remote leg opened a dozen times has the memory of one opened once', async () => {
  const { plane, stop } = pollingPlane();
  const before = plane.ring.places;
  for (let i = 0; i < 12; i += 1) {
    const { close } = await openOnPlane(plane, uriOf(2), false);
    await close();
    // Its receives are taken back by the ring, a turn later.
    while (plane.standing > 1) await turn();
  }
  // Of two connections, with five operations each.
  expect([1, 2]).toContain(plane.linkPlaces.length);
  expect(plane.ring.places - before).toBeLessThanOrEqual(10);
  await stop();
});
