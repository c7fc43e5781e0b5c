// Tests optimizations in the io_uring event loop (DataPlane) that affect only performance, so that
// no functional test would notice their loss. A "turn" is one iteration of the loop, which the
// tests drive by calling `poll`.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { FolioSplitter } from '../../../../daemon/host/data-path/folio-split.ts';
import type { DataPlane } from '../../../../daemon/engine/uring/event-loop.ts';
import { needs } from '../../../support/capabilities.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import {
  connectClient,
  createUringFile,
  createDataPlane,
} from '../../../support/uring/data-plane.ts';
import { overrideMember } from '../../override-member.ts';

needs('io_uring', 'nonblocking reads');

const BLOCK = 4096;
const BYTES = 2 ** 20;
const REPLY_BYTES = SIZE.SIMPLE_REPLY + BLOCK;
/** Far more turns than any test needs. The limit makes a missing reply fail instead of hang. */
const MAX_TURNS = 1_000_000;
const path = join(createTempDir(), 'leg');

const FLUSH = encodeRequest({ type: COMMAND.FLUSH, cookie: 99, offset: 0, length: 0 });

/** Returns READ requests for the first `count` blocks, each with its block number as the cookie. */
function makeReads(count: number): Uint8Array[] {
  return Array.from({ length: count }, (_, cookie) =>
    encodeRequest({ type: COMMAND.READ, cookie, offset: cookie * BLOCK, length: BLOCK }),
  );
}

/** A data plane that exports one file to NBD clients on socket pairs. */
class Harness {
  readonly plane = createDataPlane(8);
  /** The descriptor of the exported file. */
  readonly leg = openSync(path, 'r+');
  readonly device = createUringFile(this.plane, this.leg, BYTES);
  private readonly target = new Export({ name: 'x', device: this.device });
  private readonly replyBuffer = new SocketMessage(this.plane, 64 * REPLY_BYTES);
  private readonly clients: number[] = [];

  /**
   * Connects a client that is past the handshake, runs one turn, and returns the client's
   * descriptor.
   */
  connect(): number {
    const client = connectClient(this.plane, this.target);
    this.clients.push(client);
    this.plane.poll();
    return client;
  }

  /** Writes `bytes` to the client's socket and asserts that all were accepted. Runs no turn. */
  send(client: number, bytes: Uint8Array): void {
    const message = new SocketMessage(this.plane, bytes.length);
    message.bytes.set(bytes);
    expect(message.send(client)).toBe(bytes.length);
  }

  /** Sends `count` READ requests in one message. Does not wait for the replies. */
  read(client: number, count: number): void {
    this.send(client, Buffer.concat(makeReads(count)));
  }

  /**
   * Polls until the clients have received `bytes` in total. Returns the size of each nonempty
   * receive.
   */
  receiveReplies(bytes: number): number[] {
    const sizes: number[] = [];
    this.pollUntil(() => {
      for (const client of this.clients) {
        const count = this.replyBuffer.receive(client);
        if (count > 0) sizes.push(count);
      }
      return sizes.reduce((sum, size) => sum + size, 0) >= bytes;
    });
    return sizes;
  }

  /**
   * Disconnects all clients, polls until the server has released them, and closes the file and
   * ring.
   */
  close(): void {
    for (const client of this.clients) closeSync(client);
    this.pollUntil(() => this.plane.streams.size === 0);
    closeSync(this.leg);
    this.plane.close();
  }

  /**
   * Runs turns until `isDone` holds.
   * @throws Error after MAX_TURNS turns.
   */
  private pollUntil(isDone: () => boolean): void {
    for (let turns = 0; !isDone(); turns += 1) {
      if (turns === MAX_TURNS) throw new Error('the condition was not reached within MAX_TURNS');
      this.plane.poll();
    }
  }
}

let harness: Harness;
beforeEach(() => {
  writeFileSync(path, Buffer.alloc(BYTES, 7));
  harness = new Harness();
});
afterEach(() => harness.close());

it('sends one batch of replies per client when five clients with 32 reads each take turns', () => {
  for (const client of Array.from({ length: 5 }, () => harness.connect())) harness.read(client, 32);
  const sizes = harness.receiveReplies(5 * 32 * REPLY_BYTES).map((bytes) => bytes / REPLY_BYTES);
  expect(sizes).toEqual([32, 32, 32, 32, 32]);
});

it.each([
  ['spins when a client has just been answered', 1, 'spin'],
  ['sleeps when no client has just been answered', 0, 'sleep'],
])('while a sync runs the thread %s', (_, reads, expected) => {
  const { plane } = harness;
  const client = harness.connect();
  plane.onWake();
  const waits: string[] = [];
  const busyPoll = { shouldPoll: true, isEffective: false } satisfies Partial<
    DataPlane['busyPoll']
  >;
  overrideMember(plane, 'busyPoll', busyPoll);
  overrideMember(plane, 'pollOrSleep', () => waits.push('spin'));
  overrideMember(plane, 'sleep', () => waits.push('sleep'));
  harness.send(client, Buffer.concat([FLUSH, ...makeReads(reads)]));
  // This turn reads the requests, and the next one starts the sync.
  plane.poll();
  (plane as unknown as { runIteration: DataPlane['runIteration'] }).runIteration(true);
  expect(waits).toEqual([expected]);
  harness.receiveReplies(SIZE.SIMPLE_REPLY + reads * REPLY_BYTES);
});

it('busy-polls for a client only if it is the only client and no I/O is in flight', () => {
  overrideMember(harness.plane, 'busyPoll', { isEffective: true } satisfies Partial<
    DataPlane['busyPoll']
  >);
  // Arm the ring operation that wakes the event loop, as `DataPlane.run` does in the daemon.
  harness.plane.onWake();
  const first = harness.connect();
  expect(harness.plane.mayPollForClient).toBe(true);

  harness.send(first, FLUSH);
  const whileSyncing: boolean[] = [];
  const { ring } = harness.plane;
  const prepare = ring.prepare.bind(ring);
  ring.prepare = (op, opcode, fd, ...rest) => {
    prepare(op, opcode, fd, ...rest);
    if (fd === harness.leg) whileSyncing.push(harness.plane.mayPollForClient);
  };
  harness.receiveReplies(SIZE.SIMPLE_REPLY);
  expect(whileSyncing).toEqual([false]);

  harness.connect();
  expect(harness.plane.mayPollForClient).toBe(false);
});

it('splits the folio before a small write', () => {
  const split: number[] = [];
  const folios = new FolioSplitter(harness.leg, BYTES, (_fd, offset) => split.push(offset));
  overrideMember(harness.device, 'folioSplitter', folios);
  const header = encodeRequest({
    type: COMMAND.WRITE,
    cookie: 1,
    offset: 3 * BLOCK,
    length: BLOCK,
  });
  harness.send(harness.connect(), Buffer.concat([header, Buffer.alloc(BLOCK)]));
  harness.receiveReplies(SIZE.SIMPLE_REPLY);
  expect(split).toEqual([3 * BLOCK]);
});
