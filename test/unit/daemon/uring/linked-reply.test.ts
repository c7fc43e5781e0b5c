// A client that waits for each reply: the reply leaves in one system call with the receive of what it
// asks next.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import {
  connectClient,
  createUringFile,
  createDataPlane,
} from '../../../support/uring/data-plane.ts';

const BLOCK = 4096;
const BLOCKS = 64;
const REPLY_BYTES = SIZE.SIMPLE_REPLY + BLOCK;
/** Many more than a test needs; a client that is never answered must not keep it for ever. */
const MAX_TURNS = 100_000;
const path = join(createTempDir(), 'leg');

class Harness {
  readonly plane = createDataPlane();
  readonly client: number;
  readonly closeReasons: string[] = [];
  /** Replies that left together with a receive. */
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

  /** False: the socket is full. */
  sendRead(block: number): boolean {
    const offset = (block % BLOCKS) * BLOCK;
    this.requestBuffer.bytes.set(
      encodeRequest({ type: COMMAND.READ, cookie: block, offset, length: BLOCK }),
    );
    return this.requestBuffer.send(this.client) === SIZE.REQUEST;
  }

  /** The next reply is the one to `block`, with its bytes. */
  expectReply(block: number): void {
    this.pollUntil(() => this.replyBuffer.receive(this.client) === REPLY_BYTES);
    const { bytes } = this.replyBuffer;
    const view = new DataView(bytes.buffer, bytes.byteOffset);
    expect([view.getUint32(4), view.getUint32(12)]).toEqual([0, block]);
    const from = (block % BLOCKS) * BLOCK;
    const firstMismatch = bytes
      .subarray(SIZE.SIMPLE_REPLY)
      .findIndex((byte, i) => byte !== (((from + i) >>> 12) + 7 * (from + i)) % 256);
    expect(firstMismatch).toBe(-1);
  }

  pollUntil(isDone: () => boolean): void {
    for (let turns = 0; !isDone(); turns += 1) {
      if (turns === MAX_TURNS) throw new Error('it does not happen');
      this.plane.poll();
    }
  }

  disconnect(): void {
    this.isDisconnected = true;
    closeSync(this.client);
  }

  /** Nothing of the client stays in the ring; what was read is still right. */
  close(): void {
    if (!this.isDisconnected) this.disconnect();
    this.pollUntil(() => this.plane.streams.size === 0);
    expect(this.plane.ring.inFlight).toBe(0);
    expect(this.plane.arena.usedBytes).toBe(0);
    closeSync(this.leg);
    this.plane.close();
  }
}

it('answers each read with its bytes', () => {
  const harness = new Harness();
  for (let i = 0; i < 3 * BLOCKS; i += 1) {
    harness.sendRead(i);
    harness.expectReply(i);
  }
  // The first reply shows what the client is like.
  expect(harness.linkedReplies).toBe(3 * BLOCKS - 1);
  harness.close();
  expect(harness.closeReasons).toEqual(['']);
});

it('goes on when a client that did not read its replies reads them', () => {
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
  [0, 'send failed with errno 32'],
  [1, 'send failed with errno 32'],
  [2, 'receive failed with errno 104'],
])('lets a client go that leaves %d turns after its question: %s', (turns, failure) => {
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
