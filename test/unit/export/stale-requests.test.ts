// Tests queued requests of clients that have since disconnected. After a timeout, the Linux nbd
// driver closes the connection and resends the request on another one. The first copy must not run
// later and overwrite newer acknowledged data. The arena is the payload memory that all connections
// share, and spare slots are small buffers that are used when the arena is full.
import { Arena, SPARE_SLOT_BYTES } from '../../../core/block/arena.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { SuspendableDevice } from '../../../core/target/suspendable.ts';
import { Export } from '../../../core/export/export.ts';
import { MAX_REQUESTS } from '../../../core/export/session.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { createTwoPartDevice } from '../../support/fakes/linear-device.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { SessionClient } from '../../support/nbd/session-client.ts';
import { filledBytes, formatReplies } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, WRITE_ZEROES, TRIM, CACHE, FLUSH } = COMMAND;
const ARENA_BYTES = 2 ** 20;
const SECTORS = 2 ** 11;
const LENGTH = 4096;
/** The fill bytes of the write that is sent twice, and of the newer write that follows. */
const OLD = 1;
const NEW = 2;

let loop: Loop;
let arena: Arena;
/**
 * The first half of the device, which receives the writes. `slow` is the second half, which tests
 * can stall.
 */
let disk: MemoryDevice;
let slow: MemoryDevice;
let mapped: SuspendableDevice;
let target: Export;
/** The clients with which `stallArena` has filled the arena. */
let stalled: readonly SessionClient[];

beforeEach(() => {
  loop = createManualLoop();
  arena = new Arena(new Uint8Array(ARENA_BYTES + 4 * SPARE_SLOT_BYTES), loop, ARENA_BYTES, 4);
  disk = new MemoryDevice({ loop, sectors: SECTORS });
  slow = new MemoryDevice({ loop, sectors: SECTORS });
  mapped = createTwoPartDevice(disk, slow);
  target = new Export({ name: 'disk', device: mapped });
  stalled = [];
});

afterEach(() => {
  runUntilIdle(loop);
  expect(arena.usedBytes).toBe(0);
  expect(arena.waiters).toBe(0);
  expect(target.writeLock.length).toBe(0);
  expect(target.requestsInFlight).toBe(0);
});

const newClient = (negotiated?: NegotiatedOptions): SessionClient =>
  new SessionClient(target, arena, negotiated);
/**
 * Returns a READ that must wait while the arena is full, because it exceeds a spare slot and the DF
 * (don't fragment) flag forbids splitting it.
 */
const longRead = (): Uint8Array =>
  encodeRequest({ type: READ, cookie: 1, flags: COMMAND_FLAG.DF, length: 160 * 1024 });
const STRUCTURED = { ...DEFAULT_NEGOTIATED, style: REPLY_STYLE.STRUCTURED };

/**
 * Returns an encoded WRITE request at `offset`, with a payload of LENGTH bytes. `byte` is both the
 * fill value and the cookie.
 */
const encodeWrite = (byte: number, offset = 0): Uint8Array =>
  encodeRequest({ type: WRITE, cookie: byte, offset }, filledBytes(LENGTH, byte));

/** Fills the arena with two clients of another export that send WRITE headers but no payloads. */
function stallArena(): void {
  const other = new Export({ name: 'other', device: new MemoryDevice({ loop, sectors: SECTORS }) });
  stalled = [1, 2].map(() => new SessionClient(other, arena));
  for (const client of stalled)
    client.send(encodeRequest({ type: WRITE }, filledBytes(ARENA_BYTES / 2, 9)).subarray(0, 28));
  expect(arena.usedBytes).toBe(ARENA_BYTES);
}

/**
 * Disconnects the clients of `stallArena`, which frees the arena, and runs the requests that were
 * waiting.
 */
function disconnectStalled(): void {
  for (const client of stalled) client.session.abandon();
  runUntilIdle(loop);
}

/**
 * Disconnects the client `first` without notifying the server. Then resends the OLD write and sends
 * the NEW one on a new connection, and asserts that both succeed.
 */
function retryOnNewConnection(first: SessionClient): void {
  first.hasClientHungUp = true;
  const second = newClient();
  for (const byte of [OLD, NEW]) {
    second.send(encodeWrite(byte));
    runUntilIdle(loop);
  }
  expect(formatReplies(second)).toEqual([`${OLD} OK`, `${NEW} OK`]);
}

/**
 * Asserts that the disk holds the data of the NEW write, and that `first` has received no reply.
 */
function expectNewest(first: SessionClient): void {
  expect(disk.bytes.subarray(0, LENGTH)).toEqual(filledBytes(LENGTH, NEW));
  expect(first.replies).toEqual([]);
}

describe('a WRITE of a disconnected client is not started', () => {
  it('if it was queued behind a request that waits for memory', () => {
    stallArena();
    const first = newClient(STRUCTURED);
    first.send(longRead());
    first.send(encodeWrite(OLD));
    retryOnNewConnection(first);
    disconnectStalled();
    expectNewest(first);
    expect(first.endReason).toBe('');
  });

  it.each([
    ['has reached its memory limit', READ, 4],
    ['has reached its request limit', FLUSH, MAX_REQUESTS + 1],
  ])('on a connection that %s', (_, type, count) => {
    const first = newClient();
    first.isReading = false;
    slow.stall();
    const length = type === READ ? ARENA_BYTES / 16 : 0;
    const offset = type === READ ? ARENA_BYTES : 0;
    for (let i = 0; i < count; i += 1) first.send(encodeRequest({ type, offset, length }));
    first.send(encodeWrite(OLD));
    expect(first.session.isBlocked).toBe(true);
    retryOnNewConnection(first);
    slow.release();
    runUntilIdle(loop);
    first.session.onRepliesSent(first.session.replies.length);
    runUntilIdle(loop);
    expectNewest(first);
    expect(first.endReason).toBe('');
  });

  it.each([
    ['had not arrived yet', 0],
    ['had partly arrived', 1000],
  ])('on resume, if the device was suspended when the WRITE %s', (_, bytesBeforeSuspend) => {
    const first = newClient();
    first.send(encodeWrite(OLD).subarray(0, bytesBeforeSuspend));
    mapped.suspendIo({ complete: () => undefined });
    first.send(encodeWrite(OLD).subarray(bytesBeforeSuspend));
    if (bytesBeforeSuspend > 0) first.session.endInput();
    runUntilIdle(loop);
    first.hasClientHungUp = true;
    mapped.resumeIo();
    runUntilIdle(loop);
    expect(disk.bytes[0]).toBe(0);
    expect(first.replies).toEqual([]);
    expect(first.endReason).toBe('');
  });
});

it('answers a half-closed client, however long its requests have waited', () => {
  stallArena();
  const client = newClient(STRUCTURED);
  client.send(longRead());
  client.send(encodeWrite(OLD));
  disconnectStalled();
  client.session.endInput();
  runUntilIdle(loop);
  expect(formatReplies(client).sort()).toEqual(['1 OK', `${OLD} OK`].sort());
});

it('resumes short requests that a suspend interrupted without waiting for stalled clients', () => {
  const client = newClient();
  slow.stall();
  // These writes share one block, so the second and third wait for the first.
  for (const cookie of [1, 2, 3])
    client.send(
      encodeRequest({ type: WRITE, cookie, offset: ARENA_BYTES + cookie }, filledBytes(1, cookie)),
    );
  mapped.suspendIo({ complete: () => undefined });
  slow.release();
  runUntilIdle(loop);
  stallArena();
  mapped.resumeIo();
  runUntilIdle(loop);
  expect(formatReplies(client)).toEqual(['1 OK', '2 OK', '3 OK']);
  expect(slow.bytes.subarray(0, 5)).toEqual(Uint8Array.of(0, 1, 2, 3, 0));
  disconnectStalled();
});

it('releases the range lock of a write that needs a new buffer after a device timeout', () => {
  const half = ARENA_BYTES / 2;
  let bufferRef: Bio['bufferRef'] | undefined;
  disk.fault = (bio) => {
    if (bufferRef !== undefined) return 0;
    bufferRef = bio.bufferRef;
    bufferRef?.pin();
    return ERRNO.TIMED_OUT;
  };
  disk.stall();
  const [first, second] = [newClient(), newClient()];
  first.send(
    encodeRequest({ type: WRITE, cookie: 1, offset: 100 }, filledBytes(half - LENGTH, OLD)),
  );
  second.send(encodeRequest({ type: WRITE, cookie: 2 }, filledBytes(half, NEW)));
  disk.release();
  runUntilIdle(loop);
  // The device still holds the timed-out buffer, which is half of the arena. The second write has
  // the other half, so the first write can get a new buffer only after the second write has
  // completed.
  expect(formatReplies(second)).toEqual(['2 OK']);
  expect(formatReplies(first)).toEqual(['1 OK']);
  expect(disk.bytes.subarray(0, 101)).toEqual(Uint8Array.of(...filledBytes(100, NEW), OLD));
  bufferRef?.unpin();
});

it.each<[string, (client: SessionClient, largeExport: Export) => void]>([
  ['has hung up', ({ session }) => session.abandon()],
  [
    'has disconnected unnoticed',
    (client) => {
      client.session.endInput();
      client.hasClientHungUp = true;
    },
  ],
  [
    'half-closes while the export shuts down',
    ({ session }, largeExport) => {
      session.endInput();
      largeExport.shutDown(() => undefined);
    },
  ],
])('stops a whole-device request between two bios when its client %s', (_, disconnect) => {
  const limits = { maxSectors: 2048, maxDiscardSectors: 2048, maxWriteZeroesSectors: 2048 };
  for (const type of [CACHE, WRITE_ZEROES, TRIM]) {
    const device = new MemoryDevice({ loop, sectors: 2 ** 17, limits });
    const largeExport = new Export({ name: 'long', device });
    const client = new SessionClient(largeExport, arena);
    device.stall();
    client.send(encodeRequest({ type, length: 2 ** 26 }));
    disconnect(client, largeExport);
    device.release(1);
    runUntilIdle(loop);
    expect(device.stalledCount).toBe(0);
    expect(largeExport.requestsInFlight).toBe(0);
    expect(client.replies).toEqual([]);
    expect(client.endReason).toBe('');
  }
});

describe('an overlapping write', () => {
  const zeroes = encodeRequest({ type: WRITE_ZEROES, cookie: 7, length: 2 * LENGTH });
  const trim = encodeRequest({ type: TRIM, cookie: 7, offset: 100, length: 2 * LENGTH });

  it.each([
    ['a WRITE', encodeWrite(7)],
    ['a WRITE_ZEROES', zeroes],
    ['a TRIM', trim],
  ])('waits for %s that arrived earlier on another connection', (_, message) => {
    const [first, second, third] = [newClient(), newClient(), newClient()];
    disk.stall();
    first.send(message);
    second.send(encodeWrite(OLD, 512));
    third.send(encodeWrite(NEW, 512));
    // A write that does not overlap is not delayed.
    first.send(encodeWrite(9, 4 * LENGTH));
    const order: (readonly string[])[] = [];
    while (disk.stalledCount > 0) {
      disk.release(1);
      runUntilIdle(loop);
      order.push([...formatReplies(first), ...formatReplies(second), ...formatReplies(third)]);
    }
    expect(order).toEqual([
      ['7 OK'],
      ['7 OK', '9 OK'],
      ['7 OK', '9 OK', `${OLD} OK`],
      ['7 OK', '9 OK', `${OLD} OK`, `${NEW} OK`],
    ]);
  });

  it('waits for one bio of a long request, not for the whole request', () => {
    const pieceSectors = 2048;
    const limits = { maxDiscardSectors: pieceSectors };
    const device = new MemoryDevice({ loop, sectors: 40 * pieceSectors, limits });
    const largeExport = new Export({ name: 'long', device });
    const [first, second] = [
      new SessionClient(largeExport, arena),
      new SessionClient(largeExport, arena),
    ];
    device.stall();
    first.send(encodeRequest({ type: TRIM, cookie: 7, length: 40 * pieceSectors * 512 }));
    second.send(encodeWrite(OLD));
    second.send(encodeWrite(NEW, 2 * pieceSectors * 512));
    expect(device.stalledCount).toBe(2);
    device.release(2);
    runUntilIdle(loop);
    expect(formatReplies(first)).toEqual([]);
    expect(formatReplies(second)).toEqual([`${NEW} OK`]);
    expect(device.stalledCount).toBe(2);
    device.release();
    runUntilIdle(loop);
    expect(formatReplies(first)).toEqual(['7 OK']);
    expect(formatReplies(second).length).toBe(2);
    expect(largeExport.writeLock.length).toBe(0);
  });
});
