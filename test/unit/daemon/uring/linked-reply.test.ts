// A client that waits for each reply: the reply leaves in one system call with the receive of what it
// asks next.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { request } from '../../../support/nbd/messages.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { connectTo, fileOn, makePlane } from '../../../support/uring/data-plane.ts';

const BLOCK = 4096;
const BLOCKS = 64;
const REPLY = SIZE.SIMPLE_REPLY + BLOCK;
/** Many more than a test needs; a client that is never answered must not keep it for ever. */
const MANY_TURNS = 100_000;
const path = join(tempDirectory(), 'leg');

class Rig {
  readonly plane = makePlane();
  readonly client: number;
  readonly ends: string[] = [];
  /** Replies that left together with a receive. */
  prompt = 0;
  private readonly leg: number;
  private readonly asked = new Message(this.plane, SIZE.REQUEST);
  private readonly answer = new Message(this.plane, REPLY);
  private isGone = false;

  constructor() {
    const { ring } = this.plane;
    const prepare = ring.prepareBefore.bind(ring);
    ring.prepareBefore = (...words) => {
      this.prompt += 1;
      prepare(...words);
    };
    const content = new Uint8Array(BLOCKS * BLOCK);
    for (let i = 0; i < content.length; i += 1) content[i] = (i >>> 12) + 7 * i;
    writeFileSync(path, content);
    this.leg = openSync(path, 'r+');
    const device = fileOn(this.plane, this.leg, BLOCKS * BLOCK);
    const target = new Export({ name: 'x', device });
    this.client = connectTo(this.plane, target, (failure) => this.ends.push(failure));
  }

  /** False: the socket is full. */
  ask(block: number): boolean {
    const offset = (block % BLOCKS) * BLOCK;
    this.asked.bytes.set(request({ type: COMMAND.READ, cookie: block, offset, length: BLOCK }));
    return this.asked.send(this.client) === SIZE.REQUEST;
  }

  /** The next reply is the one to `block`, with its bytes. */
  expectAnswer(block: number): void {
    this.turnUntil(() => this.answer.receive(this.client) === REPLY);
    const { bytes } = this.answer;
    const view = new DataView(bytes.buffer, bytes.byteOffset);
    expect([view.getUint32(4), view.getUint32(12)]).toEqual([0, block]);
    const from = (block % BLOCKS) * BLOCK;
    const wrong = bytes
      .subarray(SIZE.SIMPLE_REPLY)
      .findIndex((byte, i) => byte !== (((from + i) >>> 12) + 7 * (from + i)) % 256);
    expect(wrong).toBe(-1);
  }

  turnUntil(isDone: () => boolean): void {
    for (let turns = 0; !isDone(); turns += 1) {
      if (turns === MANY_TURNS) throw new Error('it does not happen');
      this.plane.poll();
    }
  }

  leave(): void {
    this.isGone = true;
    closeSync(this.client);
  }

  /** Nothing of the client stays in the ring; what was read is still right. */
  end(): void {
    if (!this.isGone) this.leave();
    this.turnUntil(() => this.plane.streams.size === 0);
    expect(this.plane.ring.inFlight).toBe(0);
    expect(this.plane.arena.usedBytes).toBe(0);
    closeSync(this.leg);
    this.plane.close();
  }
}

it('answers each read with its bytes', () => {
  const rig = new Rig();
  for (let i = 0; i < 3 * BLOCKS; i += 1) {
    rig.ask(i);
    rig.expectAnswer(i);
  }
  // The first reply shows what the client is like.
  expect(rig.prompt).toBe(3 * BLOCKS - 1);
  rig.end();
  expect(rig.ends).toEqual(['']);
});

it('goes on when a client that did not read its replies reads them', () => {
  const rig = new Rig();
  let asked = 0;
  for (; asked < 4096 && rig.ask(asked); asked += 1) rig.plane.poll();
  expect(asked).toBeGreaterThan(BLOCKS);
  for (let i = 0; i < asked; i += 1) rig.expectAnswer(i);
  rig.ask(asked);
  rig.expectAnswer(asked);
  expect(rig.prompt).toBeGreaterThan(BLOCKS);
  rig.end();
  expect(rig.ends).toEqual(['']);
});

it.each([
  [0, 'send failed with errno 32'],
  [1, 'send failed with errno 32'],
  [2, 'receive failed with errno 104'],
])('lets a client go that leaves %d turns after its question: %s', (turns, failure) => {
  const rig = new Rig();
  for (let i = 0; i < 4; i += 1) {
    rig.ask(i);
    rig.expectAnswer(i);
  }
  rig.ask(4);
  for (let i = 0; i < turns; i += 1) rig.plane.poll();
  rig.leave();
  rig.end();
  expect(rig.ends).toEqual([failure]);
});
