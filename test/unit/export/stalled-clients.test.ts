// Clients that hold all memory and stand still, however many: no request of anybody else waits for them.
import { SPARE_BYTES } from '../../../core/block/arena.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { PLAIN, type Agreement } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { request } from '../../support/nbd/messages.ts';
import type { SessionClient } from '../../support/nbd/session-client.ts';
import { expectLeft, filled, said, SessionWorld } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, CACHE, FLUSH } = COMMAND;
const ARENA_BYTES = 2 ** 20;
const SILENT = 24;
const CHUNKS: Agreement = { ...PLAIN, style: REPLY_STYLE.STRUCTURED };

/** All memory is theirs, and as many spare slots as they can get. */
function withSilent(type: number, spares = SILENT + 1) {
  const world = new SessionWorld({ arenaBytes: ARENA_BYTES, spares });
  const silent = Array.from({ length: SILENT }, () => world.client());
  for (const client of silent) {
    client.reading = false;
    client.send(request({ type, length: ARENA_BYTES / 2 }));
  }
  world.run();
  expect(world.arena.usedBytes).toBe(ARENA_BYTES);
  expect(world.arena.waiters).toBe(Math.max(0, SILENT - 2 - spares));
  world.arena.spared = 0;
  return { world, silent };
}

function leave(world: SessionWorld, clients: readonly SessionClient[]): void {
  for (const one of clients) one.session.abandon();
  world.run();
  expectLeft(world);
  expect(world.arena.canSpare(SPARE_BYTES)).toBe(true);
}

/** Jest takes seconds for so many. */
const areEqual = (a: Uint8Array | undefined, b: Uint8Array): boolean =>
  a !== undefined && Buffer.compare(a, b) === 0;

/** Bytes that differ from block to block. */
const pattern = (length: number): Uint8Array =>
  new Uint8Array(length).map((_, i) => (i + Math.floor(i / 512)) % 251);

describe.each([
  ['do not finish their WRITEs', WRITE],
  ['do not read their replies', READ],
])('clients that %s hold nobody up', (_, type) => {
  it('who asks for little', () => {
    const { world, silent } = withSilent(type);
    const client = world.client();
    client.send(request({ type: WRITE, cookie: 1, offset: 5 }, filled(3000, 7)));
    for (let i = 2; i < 10; i += 1)
      client.send(request({ type: READ, cookie: i, length: SPARE_BYTES }));
    world.run();
    expect(said(client)).toEqual([1, 2, 3, 4, 5, 6, 7, 8, 9].map((cookie) => `${cookie} OK`));
    expect(client.replies.at(-1)?.data.subarray(5, 3005)).toEqual(filled(3000, 7));
    expect(world.arena.spared).toBe(9);
    leave(world, [client, ...silent]);
  });

  it.each([
    ['simple replies', PLAIN],
    ['chunks', CHUNKS],
  ])('who asks for much, and gets it in parts: %s', (_name, agreed) => {
    const { world, silent } = withSilent(type);
    const client = world.client(agreed);
    const data = pattern(700_001);
    for (const offset of [0, 4096, 77]) {
      const length = data.length;
      // All in one go: nothing of what follows may come among the parts.
      client.send(request({ type: WRITE, cookie: 1, offset }, data));
      client.send(request({ type: READ, cookie: 2, offset, length }));
      client.send(request({ type: READ, cookie: 3, offset: offset + 600_000, length: 512 }));
      client.send(request({ type: CACHE, cookie: 4, length: ARENA_BYTES }));
      client.send(request({ type: FLUSH, cookie: 5 }));
      world.run();
      expect(said(client).sort()).toEqual(['1 OK', '2 OK', '3 OK', '4 OK', '5 OK']);
      const [, whole, short] = client.replies.splice(0);
      expect(areEqual(whole?.data, data)).toBe(true);
      expect(short?.data).toEqual(data.subarray(600_000, 600_512));
    }
    leave(world, [client, ...silent]);
  });
});

describe('a request in parts', () => {
  const LENGTH = 5 * SPARE_BYTES;

  /** The third bio of the next request fails. */
  function failThird(world: SessionWorld): void {
    let bios = 0;
    world.device.fault = () => ((bios += 1) === 3 ? ERRNO.EIO : 0);
  }

  it('that fails half-way is answered with the error, and the next one well', () => {
    const { world, silent } = withSilent(READ);
    const client = world.client(CHUNKS);
    for (const [cookie, type] of [READ, WRITE].entries()) {
      failThird(world);
      const payload = type === WRITE ? filled(LENGTH, 9) : undefined;
      client.send(request({ type, cookie, length: LENGTH }, payload));
      client.send(request({ type: READ, cookie: 7, length: 512 }));
      world.run();
      expect(said(client)).toEqual([`${cookie} EIO`, '7 OK']);
      client.replies.length = 0;
    }
    leave(world, [client, ...silent]);
  });

  it('whose simple reply has begun can only end with its connection', () => {
    const { world, silent } = withSilent(READ);
    const client = world.client();
    failThird(world);
    client.send(request({ type: READ, cookie: 1, length: LENGTH }));
    world.run();
    expect(client.ended).toMatch('a READ failed');
    leave(world, [client, ...silent]);
  });

  it.each([
    ['abandon', READ],
    ['abandon', WRITE],
    ['endInput', READ],
    ['endInput', WRITE],
  ] as const)('leaves nothing behind after %s at any of its parts', (end, type) => {
    for (let bios = 0; bios < 6; bios += 1) {
      const { world, silent } = withSilent(READ);
      const client = world.client();
      const payload = type === WRITE ? filled(LENGTH, 9) : undefined;
      world.device.hold();
      client.send(request({ type, length: LENGTH }, payload));
      for (let i = 0; i < bios; i += 1) {
        world.device.release(1);
        world.run();
      }
      client.session[end]();
      world.device.release();
      world.run();
      expect(client.ended).toBe('');
      leave(world, silent);
    }
  });

  it('gets all the memory it lacks as soon as there is some', () => {
    const { world, silent } = withSilent(READ);
    const client = world.client();
    world.device.hold();
    client.send(request({ type: READ, cookie: 1, length: LENGTH }));
    for (const one of silent) one.session.abandon();
    let bios = 0;
    for (; world.device.heldCount > 0; bios += 1) {
      world.device.release(1);
      world.run();
    }
    expect(bios).toBe(2);
    expect(client.replies[0]?.data.length).toBe(LENGTH);
    leave(world, [client]);
  });

  it('goes on after a suspension, with the blocks of the next table', () => {
    const { world, silent } = withSilent(READ);
    const client = world.client();
    const held = world.device as { isHeld?: boolean };
    world.device.hold();
    client.send(request({ type: WRITE, cookie: 1, offset: 512 }, pattern(LENGTH)));
    held.isHeld = true;
    world.device.release(1);
    world.run();
    expect(client.session.awaitsDevice).toBe(true);
    held.isHeld = false;
    world.device.release();
    world.run();
    expect(said(client)).toEqual(['1 OK']);
    expect(areEqual(world.device.bytes.subarray(512, 512 + LENGTH), pattern(LENGTH))).toBe(true);
    leave(world, [client, ...silent]);
  });
});

it('who waits in the line while he holds memory leaves it when he has given that back', () => {
  const world = new SessionWorld({ arenaBytes: ARENA_BYTES, spares: 1 });
  const client = world.client();
  client.reading = false;
  client.send(request({ type: READ, cookie: 1, length: 4096 }));
  // They want it in one chunk, so not in parts.
  const [holder, waiter] = [world.client(CHUNKS), world.client(CHUNKS)];
  for (const one of [holder, waiter]) {
    one.reading = false;
    one.send(request({ type: READ, flags: COMMAND_FLAG.DF, length: ARENA_BYTES / 2 }));
  }
  client.send(request({ type: READ, cookie: 2, length: 4096 }));
  world.run();
  expect(world.arena.waiters).toBe(2);
  client.takeReplies();
  world.run();
  client.takeReplies();
  expect(said(client)).toEqual(['1 OK', '2 OK']);
});

it('spare slots that are all out are waited for in the line', () => {
  const { world, silent } = withSilent(READ, 1);
  const client = world.client();
  client.send(request({ type: READ, cookie: 1, length: 512 }));
  world.run();
  expect([client.replies.length, world.arena.waiters]).toEqual([0, SILENT - 2]);
  for (const one of silent) one.session.abandon();
  world.run();
  expect(said(client)).toEqual(['1 OK']);
});
