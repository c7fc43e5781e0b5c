// Tests that stalled clients cannot block other clients, even if they hold the whole arena (the
// shared payload memory). Other requests then use spare slots, which are small buffers outside the
// arena, and a request that is larger than a slot is served in parts. A request waits only if the
// spare slots are exhausted too, or if it cannot be split.
import { SPARE_SLOT_BYTES } from '../../../core/block/arena.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import type { SessionClient } from '../../support/nbd/session-client.ts';
import {
  expectResourcesInUse,
  filledBytes,
  formatReplies,
  SessionFixture,
} from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, CACHE, FLUSH } = COMMAND;
const ARENA_BYTES = 2 ** 20;
const STALLED_CLIENTS = 24;
const STRUCTURED: NegotiatedOptions = { ...DEFAULT_NEGOTIATED, style: REPLY_STYLE.STRUCTURED };

/**
 * Returns a fixture and its STALLED_CLIENTS stalled clients, which hold the whole arena and as many
 * of the `spares` spare slots as they can get. Each client has sent one request of `type` for half
 * of the arena. A client never reads the reply to a READ, and never sends the payload of a WRITE.
 */
function createStalledFixture(type: number, spares = STALLED_CLIENTS + 1) {
  const fixture = new SessionFixture({ arenaBytes: ARENA_BYTES, spares });
  const stalled = Array.from({ length: STALLED_CLIENTS }, () => fixture.connect());
  for (const client of stalled) {
    client.isReading = false;
    client.send(encodeRequest({ type, length: ARENA_BYTES / 2 }));
  }
  fixture.run();
  expect(fixture.arena.usedBytes).toBe(ARENA_BYTES);
  expect(fixture.arena.waiters).toBe(Math.max(0, STALLED_CLIENTS - 2 - spares));
  fixture.arena.spareAllocations = 0;
  return { fixture, stalled };
}

/**
 * Disconnects `clients`, and asserts that no resources are still in use and that a spare slot is
 * free.
 */
function disconnectAll(fixture: SessionFixture, clients: readonly SessionClient[]): void {
  for (const peer of clients) peer.session.abandon();
  fixture.run();
  expectResourcesInUse(fixture);
  expect(fixture.arena.hasSpareSlot(SPARE_SLOT_BYTES)).toBe(true);
}

/**
 * Returns true if `a` is defined and equal to `b`. Jest's toEqual takes seconds for buffers of this
 * size.
 */
const areEqual = (a: Uint8Array | undefined, b: Uint8Array): boolean =>
  a !== undefined && Buffer.compare(a, b) === 0;

/** Returns bytes that differ from block to block. */
const pattern = (length: number): Uint8Array =>
  new Uint8Array(length).map((_, i) => (i + Math.floor(i / 512)) % 251);

describe.each([
  ['do not finish their WRITEs', WRITE],
  ['do not read their replies', READ],
])('clients that %s do not block', (_, type) => {
  it('a client with small requests', () => {
    const { fixture, stalled } = createStalledFixture(type);
    const client = fixture.connect();
    client.send(encodeRequest({ type: WRITE, cookie: 1, offset: 5 }, filledBytes(3000, 7)));
    for (let i = 2; i < 10; i += 1)
      client.send(encodeRequest({ type: READ, cookie: i, length: SPARE_SLOT_BYTES }));
    fixture.run();
    expect(formatReplies(client)).toEqual(
      [1, 2, 3, 4, 5, 6, 7, 8, 9].map((cookie) => `${cookie} OK`),
    );
    expect(client.replies.at(-1)?.data.subarray(5, 3005)).toEqual(filledBytes(3000, 7));
    expect(fixture.arena.spareAllocations).toBe(9);
    disconnectAll(fixture, [client, ...stalled]);
  });

  it.each([
    ['simple replies', DEFAULT_NEGOTIATED],
    ['chunks', STRUCTURED],
  ])('a client with large requests, which are served in parts: %s', (_name, negotiated) => {
    const { fixture, stalled } = createStalledFixture(type);
    const client = fixture.connect(negotiated);
    const data = pattern(700_001);
    for (const offset of [0, 4096, 77]) {
      const length = data.length;
      // Send everything at once, to check that no later reply is interleaved with the parts.
      client.send(encodeRequest({ type: WRITE, cookie: 1, offset }, data));
      client.send(encodeRequest({ type: READ, cookie: 2, offset, length }));
      client.send(encodeRequest({ type: READ, cookie: 3, offset: offset + 600_000, length: 512 }));
      client.send(encodeRequest({ type: CACHE, cookie: 4, length: ARENA_BYTES }));
      client.send(encodeRequest({ type: FLUSH, cookie: 5 }));
      fixture.run();
      expect(formatReplies(client).sort()).toEqual(['1 OK', '2 OK', '3 OK', '4 OK', '5 OK']);
      const [, whole, short] = client.replies.splice(0);
      expect(areEqual(whole?.data, data)).toBe(true);
      expect(short?.data).toEqual(data.subarray(600_000, 600_512));
    }
    disconnectAll(fixture, [client, ...stalled]);
  });
});

describe('a request that is served in parts', () => {
  const LENGTH = 5 * SPARE_SLOT_BYTES;

  /** Makes the third bio from now on fail with EIO. */
  function failThirdBio(fixture: SessionFixture): void {
    let bios = 0;
    fixture.device.fault = () => ((bios += 1) === 3 ? ERRNO.EIO : 0);
  }

  it('returns an error if a part fails, and the next request succeeds', () => {
    const { fixture, stalled } = createStalledFixture(READ);
    const client = fixture.connect(STRUCTURED);
    for (const [cookie, type] of [READ, WRITE].entries()) {
      failThirdBio(fixture);
      const payload = type === WRITE ? filledBytes(LENGTH, 9) : undefined;
      client.send(encodeRequest({ type, cookie, length: LENGTH }, payload));
      client.send(encodeRequest({ type: READ, cookie: 7, length: 512 }));
      fixture.run();
      expect(formatReplies(client)).toEqual([`${cookie} EIO`, '7 OK']);
      client.replies.length = 0;
    }
    disconnectAll(fixture, [client, ...stalled]);
  });

  it('closes the connection if a part fails after its simple reply has started', () => {
    const { fixture, stalled } = createStalledFixture(READ);
    const client = fixture.connect();
    failThirdBio(fixture);
    client.send(encodeRequest({ type: READ, cookie: 1, length: LENGTH }));
    fixture.run();
    expect(client.endReason).toMatch('a READ failed');
    disconnectAll(fixture, [client, ...stalled]);
  });

  it.each([
    ['abandon', READ],
    ['abandon', WRITE],
    ['endInput', READ],
    ['endInput', WRITE],
  ] as const)('leaks nothing after %s at any of its parts', (end, type) => {
    for (let bios = 0; bios < 6; bios += 1) {
      const { fixture, stalled } = createStalledFixture(READ);
      const client = fixture.connect();
      const payload = type === WRITE ? filledBytes(LENGTH, 9) : undefined;
      fixture.device.stall();
      client.send(encodeRequest({ type, length: LENGTH }, payload));
      for (let i = 0; i < bios; i += 1) {
        fixture.device.release(1);
        fixture.run();
      }
      client.session[end]();
      fixture.device.release();
      fixture.run();
      expect(client.endReason).toBe('');
      disconnectAll(fixture, stalled);
    }
  });

  it('gets memory for all remaining parts as soon as the arena has space', () => {
    const { fixture, stalled } = createStalledFixture(READ);
    const client = fixture.connect();
    fixture.device.stall();
    client.send(encodeRequest({ type: READ, cookie: 1, length: LENGTH }));
    for (const peer of stalled) peer.session.abandon();
    let bios = 0;
    for (; fixture.device.stalledCount > 0; bios += 1) {
      fixture.device.release(1);
      fixture.run();
    }
    expect(bios).toBe(2);
    expect(client.replies[0]?.data.length).toBe(LENGTH);
    disconnectAll(fixture, [client]);
  });

  it('continues after the device is suspended and resumed', () => {
    const { fixture, stalled } = createStalledFixture(READ);
    const client = fixture.connect();
    const suspendable = fixture.device as { isSuspended?: boolean };
    fixture.device.stall();
    client.send(encodeRequest({ type: WRITE, cookie: 1, offset: 512 }, pattern(LENGTH)));
    suspendable.isSuspended = true;
    fixture.device.release(1);
    fixture.run();
    expect(client.session.isWaitingForResume).toBe(true);
    suspendable.isSuspended = false;
    fixture.device.release();
    fixture.run();
    expect(formatReplies(client)).toEqual(['1 OK']);
    expect(areEqual(fixture.device.bytes.subarray(512, 512 + LENGTH), pattern(LENGTH))).toBe(true);
    disconnectAll(fixture, [client, ...stalled]);
  });
});

it('lets a waiting client use a spare slot once it has released its own memory', () => {
  const fixture = new SessionFixture({ arenaBytes: ARENA_BYTES, spares: 1 });
  const client = fixture.connect();
  client.isReading = false;
  client.send(encodeRequest({ type: READ, cookie: 1, length: 4096 }));
  // DF requires a single chunk, so these reads cannot be served in parts.
  const [holder, waiter] = [fixture.connect(STRUCTURED), fixture.connect(STRUCTURED)];
  for (const peer of [holder, waiter]) {
    peer.isReading = false;
    peer.send(encodeRequest({ type: READ, flags: COMMAND_FLAG.DF, length: ARENA_BYTES / 2 }));
  }
  client.send(encodeRequest({ type: READ, cookie: 2, length: 4096 }));
  fixture.run();
  expect(fixture.arena.waiters).toBe(2);
  client.takeReplies();
  fixture.run();
  client.takeReplies();
  expect(formatReplies(client)).toEqual(['1 OK', '2 OK']);
});

it('queues a request if all spare slots are in use', () => {
  const { fixture, stalled } = createStalledFixture(READ, 1);
  const client = fixture.connect();
  client.send(encodeRequest({ type: READ, cookie: 1, length: 512 }));
  fixture.run();
  expect(client.replies.length).toBe(0);
  expect(fixture.arena.waiters).toEqual(STALLED_CLIENTS - 2);
  for (const peer of stalled) peer.session.abandon();
  fixture.run();
  expect(formatReplies(client)).toEqual(['1 OK']);
});
