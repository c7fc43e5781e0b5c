// Tests that requests to a suspended device hold no memory in the arena (the payload memory that
// all exports share), and that its clients see only a pause. Disk `a` is suspended, while disk `c`
// must keep working.
import { Arena } from '../../../core/block/arena.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { SuspendableDevice } from '../../../core/target/suspendable.ts';
import { Export } from '../../../core/export/export.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { createLinearDevice } from '../../support/fakes/linear-device.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { SessionClient } from '../../support/nbd/session-client.ts';
import { filledBytes, formatReplies } from '../../support/nbd/session-fixture.ts';

const { READ, WRITE, WRITE_ZEROES, FLUSH, TRIM } = COMMAND;
const ARENA_BYTES = 2 ** 16;
const HALF = ARENA_BYTES / 2;

/** An export (`target`) of a linear device (`mapped`) on 128 KiB of memory (`backing`). */
class Disk {
  readonly backing: MemoryDevice;
  readonly mapped: SuspendableDevice;
  readonly target: Export;

  constructor(loop: Loop, name: string) {
    this.backing = new MemoryDevice({ loop, sectors: 256 });
    this.mapped = createLinearDevice(this.backing);
    this.target = new Export({ name, device: this.mapped });
  }

  /** Starts suspending the device, without waiting for bios in flight. */
  suspend(): void {
    this.mapped.suspendIo({ complete: () => undefined });
  }
}

const loop = createManualLoop();
let arena: Arena;
let a: Disk;
let c: Disk;

beforeEach(() => {
  arena = new Arena(new Uint8Array(ARENA_BYTES), loop);
  a = new Disk(loop, 'a');
  c = new Disk(loop, 'c');
});

afterEach(() => {
  expect(arena.usedBytes).toBe(0);
  expect(arena.waiters).toBe(0);
  expect(a.target.writeLock.length).toBe(0);
  expect(a.target.requestsInFlight).toBe(0);
});

const createClient = ({ target }: Disk): SessionClient => new SessionClient(target, arena);

/** Asserts that `disk` serves a READ that needs the whole arena, followed by a small READ. */
function expectServed(disk: Disk): void {
  const [large, small] = [createClient(disk), createClient(disk)];
  large.send(encodeRequest({ type: READ, cookie: 1, length: ARENA_BYTES }));
  small.send(encodeRequest({ type: READ, cookie: 2, length: 512 }));
  runUntilIdle(loop);
  expect([...formatReplies(large), ...formatReplies(small)]).toEqual(['1 OK', '2 OK']);
}

it('answers requests to a suspended device on resume, and serves other devices meanwhile', () => {
  a.suspend();
  const clients = [createClient(a), createClient(a), createClient(a)];
  for (const client of clients) client.send(encodeRequest({ type: READ, cookie: 7, length: HALF }));
  runUntilIdle(loop);
  expect(arena.usedBytes).toBe(0);
  expectServed(c);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(clients.map(formatReplies)).toEqual([['7 OK'], ['7 OK'], ['7 OK']]);
});

it('leaks nothing when clients repeatedly disconnect and retry', () => {
  a.suspend();
  for (let round = 0; round < 100; round += 1) {
    const client = createClient(a);
    for (let i = 0; i < 32; i += 1) client.send(encodeRequest({ type: READ, length: 4096 }));
    client.session.abandon();
    expect(client.endReason).toBe('');
  }
  expect(a.target.connections).toBe(0);
  expectServed(c);
  a.mapped.resumeIo();
  runUntilIdle(loop);
});

// A forwarder without clients stays suspended, so it would count such a connection permanently.
it.each([
  ['before', () => undefined],
  ['after', () => runUntilIdle(loop)],
])('ends a connection that is lost %s its requests are parked, without a resume', (_, park) => {
  a.backing.bytes.fill(1);
  const client = createClient(a);
  const write = encodeRequest({ type: WRITE }, filledBytes(512, 9));
  client.send(write.subarray(0, 100));
  a.suspend();
  client.send(write.subarray(100));
  for (const type of [WRITE_ZEROES, TRIM]) client.send(encodeRequest({ type, length: 4096 }));
  client.send(encodeRequest({ type: FLUSH }));
  park();
  client.session.abandon();
  runUntilIdle(loop);
  expect(a.target.connections).toBe(0);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(a.backing.bytes.subarray(0, 4096)).toEqual(filledBytes(4096, 1));
});

it('answers a FLUSH that has waited for the resume only after the disk has completed it', () => {
  const client = createClient(a);
  a.suspend();
  client.send(encodeRequest({ type: FLUSH, cookie: 1 }));
  runUntilIdle(loop);
  a.backing.stall();
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(client.replies).toEqual([]);
  a.backing.release();
  runUntilIdle(loop);
  expect(formatReplies(client)).toEqual(['1 OK']);
});

it('moves a WRITE out of the arena if its payload completes during the suspend, and runs it later', () => {
  const client = createClient(a);
  const bytes = filledBytes(HALF, 9);
  const message = encodeRequest({ type: WRITE, cookie: 3, offset: 512 }, bytes);
  client.send(message.subarray(0, 1000));
  a.suspend();
  client.send(message.subarray(1000));
  runUntilIdle(loop);
  expectServed(c);
  expect(client.replies).toEqual([]);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(formatReplies(client)).toEqual(['3 OK']);
  expect(a.backing.bytes.subarray(512, 512 + HALF)).toEqual(bytes);
});

it('grants no memory to a request that was waiting for memory when its device was suspended', () => {
  const [holder, waiter] = [createClient(c), createClient(a)];
  c.backing.stall();
  holder.send(encodeRequest({ type: READ, cookie: 1, length: ARENA_BYTES }));
  waiter.send(encodeRequest({ type: WRITE, cookie: 2 }, filledBytes(HALF, 5)));
  expect(arena.waiters).toBe(1);
  a.suspend();
  c.backing.release();
  runUntilIdle(loop);
  expect(arena.usedBytes).toBe(0);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(formatReplies(waiter)).toEqual(['2 OK']);
});

it('answers waiting requests when the device is resumed for the shutdown of its export', () => {
  a.suspend();
  const clients = [createClient(a), createClient(a)];
  const message = encodeRequest({ type: WRITE, cookie: 4 }, filledBytes(512, 9));
  clients[0]?.send(message);
  clients[1]?.send(message.subarray(0, 100));
  a.mapped.resumeIo();
  let isIdle = false;
  a.target.shutDown(() => (isIdle = true));
  runUntilIdle(loop);
  expect(isIdle).toBe(false);
  expect(clients.map(formatReplies)).toEqual([['4 OK'], []]);
  clients[1]?.session.endInput();
  expect(isIdle).toBe(true);
});

it('releases the memory and range locks of partly executed requests, and restarts them on resume', () => {
  a.backing.bytes.fill(1);
  const clients = Array.from({ length: 4 }, () => createClient(a));
  a.backing.stall();
  // These writes share one block, so all later ones wait for the range lock of the first.
  for (const [i, client] of clients.entries()) {
    client.send(
      encodeRequest({ type: WRITE, cookie: i, offset: 100 * i }, filledBytes(100, 10 + i)),
    );
  }
  clients[0]?.send(encodeRequest({ type: WRITE_ZEROES, cookie: 9, offset: 1000, length: 5000 }));
  clients[1]?.send(encodeRequest({ type: TRIM, cookie: 9, offset: 8192, length: 4096 }));
  clients[2]?.send(encodeRequest({ type: FLUSH, cookie: 9 }));
  a.suspend();
  a.backing.release();
  runUntilIdle(loop);
  expect(arena.usedBytes).toBe(0);
  expectServed(c);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(clients.map((client) => formatReplies(client).sort())).toEqual([
    ['0 OK', '9 OK'],
    ['1 OK', '9 OK'],
    ['2 OK', '9 OK'],
    ['3 OK'],
  ]);
  const disk = a.backing.bytes;
  const seen = [0, 100, 200, 300, 400, 999, 1000, 5999, 6000].map((offset) => disk[offset]);
  expect(seen).toEqual([10, 11, 12, 13, 1, 1, 0, 0, 1]);
});

it('holds no memory for a long chain of writes to one block while suspended, and answers all on resume', () => {
  a.backing.stall();
  const clients = Array.from({ length: 16 }, () => createClient(a));
  for (const client of clients) {
    for (let i = 0; i < 8; i += 1)
      client.send(encodeRequest({ type: WRITE, offset: 1 }, filledBytes(1, i)));
  }
  a.suspend();
  a.backing.release();
  runUntilIdle(loop);
  expect(arena.usedBytes).toBe(0);
  a.mapped.resumeIo();
  runUntilIdle(loop);
  expect(clients.map(({ replies }) => replies.length)).toEqual(clients.map(() => 8));
});
