// Requests that had to wait, of clients that have left meanwhile: Linux's nbd hangs up after its time-out and
// asks again on another connection. What it has been answered there must not be overwritten by the first copy.
import { Arena, SPARE_BYTES } from '../../../core/block/arena.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { MappedDevice } from '../../../core/dm/mapped-device.ts';
import { Export } from '../../../core/export/export.ts';
import { MAX_REQUESTS } from '../../../core/export/session.ts';
import { PLAIN, type Agreement } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { mapDevice } from '../../support/fakes/mapped-device.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { request } from '../../support/nbd/messages.ts';
import { SessionClient } from '../../support/nbd/session-client.ts';
import { filled, said } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, WRITE_ZEROES, TRIM, CACHE, FLUSH } = COMMAND;
const ARENA_BYTES = 2 ** 20;
const SECTORS = 2 ** 11;
const LENGTH = 4096;
/** What the request that is sent twice writes, and what comes after it. */
const OLD = 1;
const NEW = 2;

let loop: Loop;
let arena: Arena;
/** The device's first half, where all is written; and the second, which may hold what is asked of it. */
let disk: MemoryDevice;
let slow: MemoryDevice;
let mapped: MappedDevice;
let target: Export;
let stalled: readonly SessionClient[];

beforeEach(() => {
  loop = createManualLoop();
  arena = new Arena(new Uint8Array(ARENA_BYTES + 4 * SPARE_BYTES), loop, ARENA_BYTES, 4);
  disk = new MemoryDevice({ loop, sectors: SECTORS });
  slow = new MemoryDevice({ loop, sectors: SECTORS });
  const table = `0 ${SECTORS} linear disk 0\n${SECTORS} ${SECTORS} linear slow 0`;
  mapped = mapDevice(table, { loop, devices: { disk, slow } });
  target = new Export({ name: 'disk', device: mapped });
  stalled = [];
});

afterEach(() => {
  runUntilIdle(loop);
  expect([arena.usedBytes, arena.waiters, target.writes.length]).toEqual([0, 0, 0]);
  expect(target.requestsInFlight).toBe(0);
});

const newClient = (agreed?: Agreement): SessionClient => new SessionClient(target, arena, agreed);
/** For more than a spare slot, and all in one chunk: it waits for memory. */
const longRead = (): Uint8Array =>
  request({ type: READ, cookie: 1, flags: COMMAND_FLAG.DF, length: 160 * 1024 });
const CHUNKS = { ...PLAIN, style: REPLY_STYLE.STRUCTURED };

const write = (byte: number, offset = 0): Uint8Array =>
  request({ type: WRITE, cookie: byte, offset }, filled(LENGTH, byte));

/** Two clients of another device announce WRITEs as long as all memory, and stand still. */
function stall(): void {
  const other = new Export({ name: 'other', device: new MemoryDevice({ loop, sectors: SECTORS }) });
  stalled = [1, 2].map(() => new SessionClient(other, arena));
  for (const each of stalled)
    each.send(request({ type: WRITE }, filled(ARENA_BYTES / 2, 9)).subarray(0, 28));
  expect(arena.usedBytes).toBe(ARENA_BYTES);
}

function leaveStalled(): void {
  for (const each of stalled) each.session.abandon();
  runUntilIdle(loop);
}

/** The client hangs up on `first`, asks again elsewhere, and then for something newer. */
function askAgain(first: SessionClient): void {
  first.isClientGone = true;
  const second = newClient();
  for (const byte of [OLD, NEW]) {
    second.send(write(byte));
    runUntilIdle(loop);
  }
  expect(said(second)).toEqual([`${OLD} OK`, `${NEW} OK`]);
}

function expectNewest(first: SessionClient): void {
  expect(disk.bytes.subarray(0, LENGTH)).toEqual(filled(LENGTH, NEW));
  expect(first.replies).toEqual([]);
}

describe('a WRITE whose client has left is not begun', () => {
  it('behind a request that waits in the line for memory', () => {
    stall();
    const first = newClient(CHUNKS);
    first.send(longRead());
    first.send(write(OLD));
    askAgain(first);
    leaveStalled();
    expectNewest(first);
    expect(first.ended).toBe('');
  });

  it.each([
    ['has all memory it may have', READ, 4],
    ['has asked for as much as it may', FLUSH, MAX_REQUESTS + 1],
  ])('on a connection that %s', (_, type, count) => {
    const first = newClient();
    first.reading = false;
    slow.hold();
    const length = type === READ ? ARENA_BYTES / 16 : 0;
    const offset = type === READ ? ARENA_BYTES : 0;
    for (let i = 0; i < count; i += 1) first.send(request({ type, offset, length }));
    first.send(write(OLD));
    expect(first.session.isBlocked).toBe(true);
    askAgain(first);
    slow.release();
    runUntilIdle(loop);
    first.session.repliesSent(first.session.replies.length);
    runUntilIdle(loop);
    expectNewest(first);
    expect(first.ended).toBe('');
  });

  it.each([
    ['came', 0],
    ['was half here', 1000],
  ])('when its device is resumed that was suspended before it %s', (_, early) => {
    const first = newClient();
    first.send(write(OLD).subarray(0, early));
    mapped.hold({ complete: () => undefined });
    first.send(write(OLD).subarray(early));
    if (early > 0) first.session.endInput();
    runUntilIdle(loop);
    first.isClientGone = true;
    mapped.release();
    runUntilIdle(loop);
    expect(disk.bytes[0]).toBe(0);
    expect([first.replies, first.ended]).toEqual([[], '']);
  });
});

it('who only sends no more is answered, however long he waited', () => {
  stall();
  const client = newClient(CHUNKS);
  client.send(longRead());
  client.send(write(OLD));
  leaveStalled();
  client.session.endInput();
  runUntilIdle(loop);
  expect(said(client).sort()).toEqual(['1 OK', `${OLD} OK`].sort());
});

it('short requests that a suspension met half-way wait for nobody who stands still', () => {
  const client = newClient();
  slow.hold();
  // Parts of one block: the second and third wait for the first.
  for (const cookie of [1, 2, 3])
    client.send(request({ type: WRITE, cookie, offset: ARENA_BYTES + cookie }, filled(1, cookie)));
  mapped.hold({ complete: () => undefined });
  slow.release();
  runUntilIdle(loop);
  stall();
  mapped.release();
  runUntilIdle(loop);
  expect(said(client)).toEqual(['1 OK', '2 OK', '3 OK']);
  expect(slow.bytes.subarray(0, 5)).toEqual(Uint8Array.of(0, 1, 2, 3, 0));
  leaveStalled();
});

it('who lost his memory to a device that does not answer keeps nobody from his blocks while he waits for more', () => {
  const half = ARENA_BYTES / 2;
  let lent: Bio['loan'] | undefined;
  disk.fault = ({ loan }) => {
    if (lent !== undefined) return 0;
    lent = loan;
    loan?.lend();
    return ERRNO.ETIMEDOUT;
  };
  disk.hold();
  const [first, second] = [newClient(), newClient()];
  first.send(request({ type: WRITE, cookie: 1, offset: 100 }, filled(half - LENGTH, OLD)));
  second.send(request({ type: WRITE, cookie: 2 }, filled(half, NEW)));
  disk.release();
  runUntilIdle(loop);
  // The other half is with the device: who has the rest goes first, and sets it free.
  expect(said(second)).toEqual(['2 OK']);
  expect(said(first)).toEqual(['1 OK']);
  expect(disk.bytes.subarray(0, 101)).toEqual(Uint8Array.of(...filled(100, NEW), OLD));
  lent?.giveBack();
});

it.each<[string, (client: SessionClient, long: Export) => void]>([
  ['has hung up', ({ session }) => session.abandon()],
  [
    'is gone, which nobody has read yet',
    (client) => {
      client.session.endInput();
      client.isClientGone = true;
    },
  ],
  [
    'sends no more when the export shuts down',
    ({ session }, long) => {
      session.endInput();
      long.shutDown(() => undefined);
    },
  ],
])('a request of the whole device ends between two pieces when its client %s', (_, leave) => {
  const limits = { maxSectors: 2048, maxDiscardSectors: 2048, maxWriteZeroesSectors: 2048 };
  for (const type of [CACHE, WRITE_ZEROES, TRIM]) {
    const device = new MemoryDevice({ loop, sectors: 2 ** 17, limits });
    const long = new Export({ name: 'long', device });
    const client = new SessionClient(long, arena);
    device.hold();
    client.send(request({ type, length: 2 ** 26 }));
    leave(client, long);
    device.release(1);
    runUntilIdle(loop);
    expect([device.heldCount, long.requestsInFlight]).toEqual([0, 0]);
    expect([client.replies, client.ended]).toEqual([[], '']);
  }
});

describe('what changes the same blocks', () => {
  const zeroes = request({ type: WRITE_ZEROES, cookie: 7, length: 2 * LENGTH });
  const trim = request({ type: TRIM, cookie: 7, offset: 100, length: 2 * LENGTH });

  it.each([
    ['a WRITE', write(7)],
    ['a WRITE_ZEROES', zeroes],
    ['a TRIM', trim],
  ])('as %s goes to the device in the order it came in, on whatever connection', (_, message) => {
    const [first, second, third] = [newClient(), newClient(), newClient()];
    disk.hold();
    first.send(message);
    second.send(write(OLD, 512));
    third.send(write(NEW, 512));
    // What does not overlap waits for nobody.
    first.send(write(9, 4 * LENGTH));
    const order: (readonly string[])[] = [];
    while (disk.heldCount > 0) {
      disk.release(1);
      runUntilIdle(loop);
      order.push([...said(first), ...said(second), ...said(third)]);
    }
    expect(order).toEqual([
      ['7 OK'],
      ['7 OK', '9 OK'],
      ['7 OK', '9 OK', `${OLD} OK`],
      ['7 OK', '9 OK', `${OLD} OK`, `${NEW} OK`],
    ]);
  });

  it('waits for a piece of a long request, not for all of it', () => {
    const pieceSectors = 2048;
    const limits = { maxDiscardSectors: pieceSectors };
    const device = new MemoryDevice({ loop, sectors: 40 * pieceSectors, limits });
    const long = new Export({ name: 'long', device });
    const [first, second] = [new SessionClient(long, arena), new SessionClient(long, arena)];
    device.hold();
    first.send(request({ type: TRIM, cookie: 7, length: 40 * pieceSectors * 512 }));
    second.send(write(OLD));
    second.send(write(NEW, 2 * pieceSectors * 512));
    expect(device.heldCount).toBe(2);
    device.release(2);
    runUntilIdle(loop);
    expect([said(first), said(second), device.heldCount]).toEqual([[], [`${NEW} OK`], 2]);
    device.release();
    runUntilIdle(loop);
    expect([said(first), said(second).length]).toEqual([['7 OK'], 2]);
    expect(long.writes.length).toBe(0);
  });
});
