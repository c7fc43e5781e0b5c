// Many clients on one thread of the data plane: all of them move, and none waits for long, however much others ask.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import type { DataPlane } from '../../../../daemon/uring/event-loop.ts';
import { request } from '../../../support/nbd/messages.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { connectTo, fileOn, makePlane } from '../../../support/uring/data-plane.ts';

const CLIENTS = 64;
const DEPTH = 4;
const EACH = 100;
const FILE_BYTES = 2 ** 20;
/** Hundreds are enough; a client that is never answered must not keep the test for ever. */
const MANY_TURNS = 1_000_000;
const path = join(tempDirectory(), 'leg');

/** Keeps `depth` requests on their way and counts the replies. */
class Client {
  answered = 0;
  private readonly fd: number;
  private readonly asked: Message;
  private readonly answer: Message;
  private readonly replyBytes: number;
  private partBytes = 0;

  constructor(plane: DataPlane, fd: number, length: number, depth: number) {
    this.fd = fd;
    this.replyBytes = SIZE.SIMPLE_REPLY + length;
    this.asked = new Message(plane, SIZE.REQUEST);
    this.asked.bytes.set(request({ type: COMMAND.READ, length }));
    this.answer = new Message(plane, depth * this.replyBytes);
    for (let i = 0; i < depth; i += 1) this.asked.send(fd);
  }

  move(): void {
    const got = this.answer.receive(this.fd);
    if (got <= 0) return;
    this.partBytes += got;
    while (this.partBytes >= this.replyBytes) {
      this.partBytes -= this.replyBytes;
      this.answered += 1;
      this.asked.send(this.fd);
    }
  }
}

/** A client for each of `depths`, of a device of its own. */
function connectClients(
  depths: readonly number[],
  bytes: number,
): { readonly plane: DataPlane; readonly clients: readonly Client[]; close(): void } {
  // In the page cache: no read waits for a thread of the kernel, which may stand still while others go on.
  writeFileSync(path, new Uint8Array(FILE_BYTES));
  const plane = makePlane(depths.length);
  const fds: number[] = [];
  const clients = depths.map((depth, i) => {
    const fd = openSync(path, 'r+');
    const device = fileOn(plane, fd, FILE_BYTES);
    const mine = connectTo(plane, new Export({ name: `x${i}`, device }));
    fds.push(fd, mine);
    return new Client(plane, mine, bytes, depth);
  });
  const close = (): void => {
    for (const fd of fds) closeSync(fd);
    while (plane.streams.size > 0) plane.poll();
    plane.close();
  };
  return { plane, clients, close };
}

const answersOf = (clients: readonly Client[]): number =>
  clients.reduce((sum, { answered }) => sum + answered, 0);

it.each([4096, 65536])('64 clients of 64 devices that read %d bytes are served alike', (bytes) => {
  const { plane, clients, close } = connectClients(Array<number>(CLIENTS).fill(DEPTH), bytes);
  for (let turn = 0; answersOf(clients) < CLIENTS * EACH; turn += 1) {
    if (turn === MANY_TURNS) throw new Error(`only ${answersOf(clients)} answers`);
    plane.poll();
    for (const client of clients) client.move();
  }
  const counts = clients.map(({ answered }) => answered);
  expect(Math.min(...counts)).toBeGreaterThan(EACH / 2);
  expect(Math.max(...counts)).toBeLessThan(EACH * 2);
  close();
});

it('a client that asks for one thing at a time does not wait for all that 16 others ask for', () => {
  const depths = [...Array<number>(16).fill(64), 1];
  const { plane, clients, close } = connectClients(depths, 4096);
  const one = clients.at(-1);
  for (let turn = 0; one !== undefined && one.answered < EACH; turn += 1) {
    if (turn === MANY_TURNS) throw new Error(`only ${one.answered} answers`);
    plane.poll();
    for (const client of clients) client.move();
  }
  // They have 1024 requests under way; he waits for a few of them.
  expect(answersOf(clients) / EACH).toBeLessThan(50);
  close();
});
