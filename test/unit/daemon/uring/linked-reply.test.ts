// Tests the fast path for a client with queue depth 1: the reply and the receive of the next
// request are submitted as linked io_uring operations in one system call. A "turn" is one event
// loop iteration.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { needs } from '../../../support/capabilities.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import {
  connectClient,
  createUringFile,
  createDataPlane,
} from '../../../support/uring/data-plane.ts';

needs('io_uring', 'nonblocking reads');

const BLOCK = 4096;
const BLOCKS = 64;
const REPLY_BYTES = SIZE.SIMPLE_REPLY + BLOCK;
/** Far more turns than any test needs. The limit makes a missing reply fail instead of hang. */
const MAX_TURNS = 100_000;
const path = join(createTempDir(), 'leg');

/**
 * A data plane (the io_uring event loop) with one client, which reads from a file whose bytes
 * depend on their offset.
 */
class Harness {
  readonly plane = createDataPlane();
  readonly client: number;
  /**
   * The reason that the server reported when the connection ended. An empty string means no error.
   */
  readonly closeReasons: string[] = [];
  /** The number of replies that were linked to a receive. */
  linkedReplies = 0;
  private readonly leg: number;
  private readonly requestBuffer = new SocketMessage(this.plane, SIZE.REQUEST);
  private readonly replyBuffer = new SocketMessage(this.plane, REPLY_BYTES);
  private isDisconnected = false;

  constructor() {
    const { ring } = this.plane;
    const prepare = ring.prepareLinked.bind(ring);
    ring.prepareLinked = (...args) => {
      this.linkedReplies += 1;
      prepare(...args);
    };
    const content = new Uint8Array(BLOCKS * BLOCK);
    for (let i = 0; i < content.length; i += 1) content[i] = (i >>> 12) + 7 * i;
    writeFileSync(path, content);
    this.leg = openSync(path, 'r+');
    const device = createUringFile(this.plane, this.leg, BLOCKS * BLOCK);
    const target = new Export({ name: 'x', device });
    this.client = connectClient(this.plane, target, (failure) => this.closeReasons.push(failure));
  }

  /**
   * Sends a READ of block `block % BLOCKS`, with `block` as its cookie. Returns false if the socket
   * is full.
   */
  sendRead(block: number): boolean {
    const offset = (block % BLOCKS) * BLOCK;
    this.requestBuffer.bytes.set(
      encodeRequest({ type: COMMAND.READ, cookie: block, offset, length: BLOCK }),
    );
    return this.requestBuffer.send(this.client) === SIZE.REQUEST;
  }

  /**
   * Polls until the next reply arrives, and asserts that it answers the READ of `block`
   * successfully, with the right data.
   */
  expectReply(block: number): void {
    this.pollUntil(() => this.replyBuffer.receive(this.client) === REPLY_BYTES);
    const { bytes } = this.replyBuffer;
    const view = new DataView(bytes.buffer, bytes.byteOffset);
    expect(view.getUint32(4)).toBe(0);
    expect(view.getUint32(12)).toEqual(block);
    const from = (block % BLOCKS) * BLOCK;
    const firstMismatch = bytes
      .subarray(SIZE.SIMPLE_REPLY)
      .findIndex((byte, i) => byte !== (((from + i) >>> 12) + 7 * (from + i)) % 256);
    expect(firstMismatch).toBe(-1);
  }

  /**
   * Runs turns until `isDone` holds.
   * @throws Error after MAX_TURNS turns.
   */
  pollUntil(isDone: () => boolean): void {
    for (let turns = 0; !isDone(); turns += 1) {
      if (turns === MAX_TURNS) throw new Error('the condition was not reached within MAX_TURNS');
      this.plane.poll();
    }
  }

  disconnect(): void {
    this.isDisconnected = true;
    closeSync(this.client);
  }

  /**
   * Disconnects the client if necessary, and asserts that no ring operation or payload memory is
   * still in use. Then closes the file and the data plane.
   */
  close(): void {
    if (!this.isDisconnected) this.disconnect();
    this.pollUntil(() => this.plane.streams.size === 0);
    expect(this.plane.ring.inFlight).toBe(0);
    expect(this.plane.arena.usedBytes).toBe(0);
    closeSync(this.leg);
    this.plane.close();
  }
}

it('answers each read with the right data in a linked reply', () => {
  const harness = new Harness();
  for (let i = 0; i < 3 * BLOCKS; i += 1) {
    harness.sendRead(i);
    harness.expectReply(i);
  }
  // The first reply is not linked, because the server does not know the client's queue depth yet.
  expect(harness.linkedReplies).toBe(3 * BLOCKS - 1);
  harness.close();
  expect(harness.closeReasons).toEqual(['']);
});

it('resumes when a client that was not reading its replies starts to read them', () => {
  const harness = new Harness();
  let sent = 0;
  for (; sent < 4096 && harness.sendRead(sent); sent += 1) harness.plane.poll();
  expect(sent).toBeGreaterThan(BLOCKS);
  for (let i = 0; i < sent; i += 1) harness.expectReply(i);
  harness.sendRead(sent);
  harness.expectReply(sent);
  expect(harness.linkedReplies).toBeGreaterThan(BLOCKS);
  harness.close();
  expect(harness.closeReasons).toEqual(['']);
});

it.each([
  [0, 'send failed with EPIPE'],
  [1, 'send failed with EPIPE'],
  [2, 'receive failed with ECONNRESET'],
])('releases a client that disconnects %d turns after its request: %s', (turns, failure) => {
  const harness = new Harness();
  for (let i = 0; i < 4; i += 1) {
    harness.sendRead(i);
    harness.expectReply(i);
  }
  harness.sendRead(4);
  for (let i = 0; i < turns; i += 1) harness.plane.poll();
  harness.disconnect();
  harness.close();
  expect(harness.closeReasons).toEqual([failure]);
});
