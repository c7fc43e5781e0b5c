// Tests UringLink, which carries one NBD connection (a link) of a remote leg over io_uring. The
// server is a real nbdkit, and `plane` is the io_uring event loop.
import { closeSync } from 'node:fs';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';

import koffi from 'koffi';

import { ERRNO } from '../../../../core/base/errno.ts';
import { SILENT_LOG } from '../../../../core/base/ports.ts';
import { Prng } from '../../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../../core/base/units.ts';
import { REQ_OP, type ReqOp } from '../../../../core/block/op.ts';
import { SIZE } from '../../../../core/nbd/proto.ts';
import { writeSimpleReply } from '../../../../core/nbd/wire.ts';
import { RemoteLink } from '../../../../core/remote/link.ts';
import { RemoteRequest } from '../../../../core/remote/request.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../../daemon/host/os/timing.ts';
import { openRemoteLeg } from '../../../../daemon/nbd/remote/leg.ts';
import { MSG_NOSIGNAL, MSG_PEEK, IORING_OP } from '../../../../daemon/host/data-path/abi.ts';
import { LinkBuffers, UringLink } from '../../../../daemon/engine/uring/remote-link.ts';
import type { IoUring, RingOp } from '../../../../daemon/engine/uring/ring.ts';
import { at } from '../../../sim/util/at.ts';
import { needs } from '../../../support/capabilities.ts';
import { openLegOnPlane } from '../../../support/uring/remote-leg.ts';
import { createNbdkit } from '../../../support/process/nbd-servers.ts';
import { DEFAULT_SERVER_INFO } from '../../../support/nbd/remote-fixture.ts';
import { sendBio, submitBio } from '../../../support/util/submit-bio.ts';
import { socketPair } from '../../../support/uring/socket-pair.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import {
  createDataPlane,
  startPollingPlane,
  interceptRing,
} from '../../../support/uring/data-plane.ts';
import { overrideMember } from '../../override-member.ts';

needs('io_uring');

let socketPath = '';
let server: ReturnType<typeof createNbdkit>;

beforeEach(async () => {
  const dir = createTempDir();
  socketPath = join(dir, 'far.sock');
  server = await createNbdkit(dir, 'far', 'memory', '64M').start();
});
afterEach(() => server.kill());

/** Returns the URI of the server, with a timeout that even a busy machine does not reach. */
const makeUri = (connections: number): string =>
  `nbd+unix:///?socket=${socketPath}&connections=${connections}&timeout=200`;

/** Stands in for the callbacks that must not be called while the link is in use. */
function fail(): never {
  throw new Error('the link is in use');
}

// A request is first sent with a non-blocking operation that posts a CQE only if it fails. If the
// socket is full, the request is sent again with an operation that waits for space.
describe('a request', () => {
  const BLOCK = 8192;
  /** More blocks than the socket can buffer while the server is stopped. */
  const BLOCKS = 128;

  it('is not lost when the socket is full', async () => {
    const { plane, stop } = startPollingPlane('remote');
    const { device, close } = await openLegOnPlane(plane, makeUri(1), false);
    const memory = plane.memory.allocatePages(BLOCKS * BLOCK).bytes;
    /** Reads or writes block `i` of the leg, using block `i` of `memory`, and returns the errno. */
    const transfer = (op: ReqOp, i: number): Promise<number> =>
      submitBio(device, op, {
        sector: (i * BLOCK) / SECTOR_SIZE,
        bytes: memory.subarray(i * BLOCK, (i + 1) * BLOCK),
      });
    const indexes = Array.from({ length: BLOCKS }, (_, i) => i);
    const messages = { silent: 0, waiting: 0 };
    interceptRing(plane, (_op, opcode, _fd, _address, _length, _offset, flags) => {
      if (opcode === IORING_OP.SENDMSG)
        messages[flags === MSG_NOSIGNAL ? 'waiting' : 'silent'] += 1;
      return undefined;
    });
    for (let round = 0; round < 5; round += 1) {
      server.signal('SIGSTOP');
      for (const i of indexes) memory.fill(i + round, i * BLOCK, (i + 1) * BLOCK);
      // Submit one at a time, so that each write gets its own message until the socket is full.
      const writes: Promise<number>[] = [];
      for (const i of indexes) {
        writes.push(transfer(REQ_OP.WRITE, i));
        plane.poll();
      }
      server.signal('SIGCONT');
      expect(new Set(await Promise.all(writes))).toEqual(new Set([0]));
      memory.fill(0);
      expect(new Set(await Promise.all(indexes.map((i) => transfer(REQ_OP.READ, i))))).toEqual(
        new Set([0]),
      );
      expect(indexes.map((i) => memory[i * BLOCK + round])).toEqual(
        indexes.map((i) => (i + round) % 256),
      );
    }
    expect(messages.silent).toBeGreaterThan(BLOCKS);
    expect(messages.waiting).toBeGreaterThanOrEqual(5);
    await close();
    await stop();
  });

  it('is resent after finding the socket full, even if an older reply completes first', () => {
    const plane = createDataPlane(1, 'remote');
    const linkBuffers = new LinkBuffers(plane.memory);
    const prepared: (readonly [op: RingOp, flags: number])[] = [];
    let isFull = false;
    // A fake ring that has executed every operation, and delivers completions when the test says
    // so.
    const ring = {
      supportsPollFirst: true,
      register: () => undefined,
      prepare: (op: RingOp, ...args: readonly number[]) => {
        op.inFlight = true;
        prepared.push([op, args.at(-1) ?? 0]);
      },
      setSkipCqe: (op: RingOp) => void (op.skipsCqe = true),
      isSubmitted: () => true,
      hasCqe: () => isFull,
      retire: (op: RingOp) =>
        void Object.assign(op, { inFlight: false, skipsCqe: false } satisfies Partial<RingOp>),
    } satisfies Partial<Record<keyof IoUring, unknown>>;
    /**
     * Delivers the completion of a prepared operation. `result` is a byte count or a negative
     * errno.
     */
    const complete = ([op]: (typeof prepared)[number], result: number): void => {
      ring.retire(op);
      op.onComplete(result, 0);
    };
    let completed = 0;
    const owner = {
      onLinkLost: fail,
      onLinkReleased: fail,
      onRequestCompleted: () => void (completed += 1),
    };
    const link = new RemoteLink(0, owner, false);
    const startRequest = (): void => {
      const request = new RemoteRequest();
      request.prepare(DEFAULT_SERVER_INFO);
      link.start(request);
    };
    const [clientFd, serverFd] = socketPair();
    const host = {
      ...{
        ring: ring as unknown as IoUring,
        memory: plane.memory,
        linkCount: 0,
        freeLinkBuffers: [linkBuffers],
      },
      ...{ isBusyPolling: false, deferConsume: fail, trackSkipCqeSend: () => undefined },
      scheduleFlush: (target: { sendQueued(): void }) => target.sendQueued(),
    };
    const transport = new UringLink(host, clientFd, link);
    startRequest();
    transport.confirmSend();
    isFull = true;
    startRequest();
    const reply = new DataView(linkBuffers.recvBuffer.buffer, linkBuffers.recvBuffer.byteOffset);
    writeSimpleReply(reply, 0, 0, 1, 0);
    // `prepared` holds a receive, the send of the first request, and the send of the second.
    complete(at(prepared, 0), SIZE.SIMPLE_REPLY);
    complete(at(prepared, 2), -ERRNO.EAGAIN);
    // The second request is sent again, this time waiting for space in the socket.
    expect(completed).toBe(1);
    expect(prepared.at(-1)?.[1]).toEqual(MSG_NOSIGNAL);
    for (const fd of [clientFd, serverFd]) closeSync(fd);
    plane.close();
  });
});

// While busy-polling, the link reads a single reply with MSG_PEEK and removes it from the socket
// later. No reply may be lost, delivered twice or mixed up.
describe('a link that peeks at replies on a Unix socket', () => {
  const BLOCK = 4096;
  const SECTORS = BLOCK / SECTOR_SIZE;
  const BLOCKS = 64;
  const STEPS = 600;

  it('returns the right data for a random mix of single and batched requests', async () => {
    const { plane, stop } = startPollingPlane('remote');
    overrideMember(plane, 'isBusyPolling', true);
    let peeks = 0;
    interceptRing(plane, (_op, opcode, _fd, _address, _length, _offset, flags) => {
      if (opcode === IORING_OP.RECV && flags === MSG_PEEK) peeks += 1;
      return undefined;
    });
    const { device, close } = await openLegOnPlane(plane, makeUri(1), false);
    const random = new Prng(1);
    const memory = plane.memory.allocatePages(BLOCKS * BLOCK).bytes;
    const model = new Uint8Array(BLOCKS);
    for (let step = 0; step < STEPS; step += 1) {
      // Each request uses its own blocks, and one in four is too long to be peeked at.
      const batchSize = random.below(10) < 7 ? 1 : 6;
      const requests = Array.from({ length: batchSize }, async (_, i) => {
        const blocks = random.below(4) === 0 ? 8 : 1;
        const first = i * 8 + random.below(9 - blocks);
        const bytes = memory.subarray(first * BLOCK, (first + blocks) * BLOCK);
        const isWrite = random.below(2) === 0;
        const value = 1 + random.below(255);
        bytes.fill(value);
        const op = isWrite ? REQ_OP.WRITE : REQ_OP.READ;
        expect(await submitBio(device, op, { sector: first * SECTORS, bytes })).toBe(0);
        if (isWrite) model.fill(value, first, first + blocks);
        else {
          const seen = Array.from({ length: blocks }, (_, b) => bytes[b * BLOCK + BLOCK - 1]);
          expect(seen).toEqual([...model.subarray(first, first + blocks)]);
        }
      });
      await Promise.all(requests);
    }
    expect(peeks).toBeGreaterThan(STEPS / 2);
    await close();
    await stop();
  });

  it('consumes the peeked reply before sleeping, so that it notices when the server dies', async () => {
    const plane = createDataPlane(1, 'remote');
    overrideMember(plane, 'isBusyPolling', true);
    let isPolling = true;
    const polling = (async () => {
      while (isPolling) {
        plane.poll();
        await turn();
      }
    })();
    const { device, close } = await openLegOnPlane(plane, makeUri(1), false);
    isPolling = false;
    await polling;
    let writes = 0;
    const bytes = plane.memory.bytes.subarray(0, BLOCK);
    const writeNext = (): void =>
      sendBio(device, REQ_OP.WRITE, { bytes }, () => {
        writes += 1;
        if (writes < 8) writeNext();
        else process.kill(Number(server.pid), 'SIGKILL');
      });
    writeNext();
    // From here on the loop may sleep. The loop stops once it has noticed the lost connection.
    let { linkCount } = plane;
    /**
     * Intercepts updates of the number of open links, and stops the event loop when none is left.
     */
    const setLinkCount = (left: number): void => {
      linkCount = left;
      if (left === 0) plane.stop();
    };
    Object.defineProperty(plane, 'linkCount' satisfies keyof typeof plane, {
      get: () => linkCount,
      set: setLinkCount,
    });
    plane.run();
    expect(writes).toBe(8);
    await close();
  });
});

// A socket reports ETIMEDOUT only once. A later receive looks like an orderly close by the server.
describe('a connection that fails with a TCP timeout', () => {
  const MIB = 2 ** 20;
  /** More 1 MiB writes than the socket buffers of both sides can hold. */
  const WRITES = 24;
  const IPPROTO_TCP = 6;
  const TCP_USER_TIMEOUT = 18;
  const setsockopt = koffi
    .load('libc.so.6')
    .func('int setsockopt(int fd, int level, int option, const void *value, uint32_t length)');

  it('is not treated as closed by the server, because its writes may still take effect', async () => {
    const clients: Socket[] = [];
    const proxy = createServer((client) => {
      const upstream = connect(socketPath);
      for (const socket of [client, upstream]) socket.on('error', () => undefined);
      client.pipe(upstream).pipe(client);
      clients.push(client);
    }).listen(0, '127.0.0.1');
    await new Promise((done) => proxy.once('listening', done));
    const { port } = proxy.address() as AddressInfo;
    const uri = `nbd://127.0.0.1:${port}/?timeout=3&connections=1`;
    const { plane, stop } = startPollingPlane('remote');
    const fds = new Set<number>();
    interceptRing(plane, (_op, opcode, fd) => {
      if (opcode === IORING_OP.RECV) fds.add(fd);
      return undefined;
    });
    const { device, close } = await openLegOnPlane(plane, uri, false);
    for (const fd of fds) setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, Int32Array.of(500), 4);
    for (const client of clients) client.unpipe().pause();
    const { bytes } = plane.memory.allocatePages(MIB);
    const results = Array.from({ length: WRITES }, (_, i) =>
      submitBio(device, REQ_OP.WRITE, { sector: (i * MIB) / 512, bytes }),
    );
    expect(await Promise.all(results)).not.toContain(0);
    await close();
    // Opening the leg again would have succeeded if the connection had counted as closed by the
    // server.
    const options = { loop: createNodeLoop(), clock: NODE_CLOCK, log: SILENT_LOG, readOnly: false };
    await expect(openRemoteLeg(uri, options)).rejects.toThrow(
      'has not closed 1 earlier connection',
    );
    await stop();
    for (const client of clients) client.destroy();
    proxy.close();
  });
});

it('reuses buffers and ring slots when a remote leg is reopened a dozen times', async () => {
  const { plane, stop } = startPollingPlane();
  const before = plane.ring.opTableSize;
  for (let i = 0; i < 12; i += 1) {
    const { close } = await openLegOnPlane(plane, makeUri(2), false);
    await close();
    // The ring cancels the leg's receives one iteration later.
    while (plane.idleOpCount > 1) await turn();
  }
  // At most two connections were open at a time, with five operations each.
  expect([1, 2]).toContain(plane.freeLinkBuffers.length);
  expect(plane.ring.opTableSize - before).toBeLessThanOrEqual(10);
  await stop();
});
