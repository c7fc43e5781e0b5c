// What a turn of the data plane does for speed alone: nothing else would notice if it stopped.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { FolioSplitter } from '../../../../daemon/uring/folio-split.ts';
import { request } from '../../../support/nbd/messages.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { connectTo, fileOn, makePlane } from '../../../support/uring/data-plane.ts';

const BLOCK = 4096;
const BYTES = 2 ** 20;
const REPLY = SIZE.SIMPLE_REPLY + BLOCK;
/** Many more than a test needs; a client that is never answered must not keep it for ever. */
const MANY_TURNS = 1_000_000;
const path = join(tempDirectory(), 'leg');

const FLUSH = request({ type: COMMAND.FLUSH, cookie: 99, offset: 0, length: 0 });

function readsOf(count: number): Uint8Array[] {
  return Array.from({ length: count }, (_, cookie) =>
    request({ type: COMMAND.READ, cookie, offset: cookie * BLOCK, length: BLOCK }),
  );
}

class Rig {
  readonly plane = makePlane(8);
  readonly leg = openSync(path, 'r+');
  readonly device = fileOn(this.plane, this.leg, BYTES);
  private readonly target = new Export({ name: 'x', device: this.device });
  private readonly answer = new Message(this.plane, 64 * REPLY);
  private readonly clients: number[] = [];

  connect(): number {
    const client = connectTo(this.plane, this.target);
    this.clients.push(client);
    this.plane.poll();
    return client;
  }

  send(client: number, bytes: Uint8Array): void {
    const message = new Message(this.plane, bytes.length);
    message.bytes.set(bytes);
    expect(message.send(client)).toBe(bytes.length);
  }

  read(client: number, count: number): void {
    this.send(client, Buffer.concat(readsOf(count)));
  }

  /** Turns until `bytes` have come to all clients together. The bytes that each found after a turn. */
  answers(bytes: number): number[] {
    const found: number[] = [];
    this.turnUntil(() => {
      for (const client of this.clients) {
        const count = this.answer.receive(client);
        if (count > 0) found.push(count);
      }
      return found.reduce((sum, one) => sum + one, 0) >= bytes;
    });
    return found;
  }

  end(): void {
    for (const client of this.clients) closeSync(client);
    this.turnUntil(() => this.plane.streams.size === 0);
    closeSync(this.leg);
    this.plane.close();
  }

  private turnUntil(isDone: () => boolean): void {
    for (let turns = 0; !isDone(); turns += 1) {
      if (turns === MANY_TURNS) throw new Error('it does not happen');
      this.plane.poll();
    }
  }
}

let rig: Rig;
beforeEach(() => {
  writeFileSync(path, Buffer.alloc(BYTES, 7));
  rig = new Rig();
});
afterEach(() => rig.end());

it('five clients with 32 reads each take turns, and yet each has its replies in one message', () => {
  for (const client of Array.from({ length: 5 }, () => rig.connect())) rig.read(client, 32);
  const sizes = rig.answers(5 * 32 * REPLY).map((bytes) => bytes / REPLY);
  expect(sizes).toEqual([32, 32, 32, 32, 32]);
});

it.each([
  ['spins when a client has just been answered', 1, 'spin'],
  ['sleeps when nobody has', 0, 'sleep'],
])('while a sync runs the thread %s', (_, reads, expected) => {
  const { plane } = rig;
  const client = rig.connect();
  plane.woken();
  const waits: string[] = [];
  const spin = { isWorthIt: true, pays: false };
  Object.assign(plane, { spin, spinOrSleep: () => waits.push('spin') });
  Object.assign(plane, { sleep: () => waits.push('sleep') });
  rig.send(client, Buffer.concat([FLUSH, ...readsOf(reads)]));
  // This turn takes the requests, the next one begins the sync.
  plane.poll();
  (plane as unknown as { turn(maySleep: boolean): void }).turn(true);
  expect(waits).toEqual([expected]);
  rig.answers(SIZE.SIMPLE_REPLY + reads * REPLY);
});

it('the thread spins for a client only while it has nobody else to work for', () => {
  Object.assign(rig.plane, { spin: { pays: true } });
  // As `run` does: the wake-up is in the ring.
  rig.plane.woken();
  const first = rig.connect();
  expect(rig.plane.maySpinForClient).toBe(true);

  rig.send(first, FLUSH);
  const whileSyncing: boolean[] = [];
  const { ring } = rig.plane;
  const prepare = ring.prepare.bind(ring);
  ring.prepare = (op, opcode, fd, ...rest) => {
    prepare(op, opcode, fd, ...rest);
    if (fd === rig.leg) whileSyncing.push(rig.plane.maySpinForClient);
  };
  rig.answers(SIZE.SIMPLE_REPLY);
  expect(whileSyncing).toEqual([false]);

  rig.connect();
  expect(rig.plane.maySpinForClient).toBe(false);
});

it.each([
  ['in place', true],
  ['by a helper, while the kernel makes writers wait', false],
])('the folio is split before a small write %s', (_, mayWrite) => {
  const split: number[] = [];
  const folios = new FolioSplitter(rig.leg, BYTES, (_fd, offset) => split.push(offset));
  Object.assign(rig.device, { folios });
  rig.plane.engine.throttle.mayWrite = () => mayWrite;
  const header = request({ type: COMMAND.WRITE, cookie: 1, offset: 3 * BLOCK, length: BLOCK });
  rig.send(rig.connect(), Buffer.concat([header, Buffer.alloc(BLOCK)]));
  rig.answers(SIZE.SIMPLE_REPLY);
  expect(split).toEqual([3 * BLOCK]);
});
