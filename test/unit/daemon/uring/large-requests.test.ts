// Clients in the middle of something large. One that is hung up on: what it still sends goes nowhere, least of all
// into the memory of another client's request. Slow ones: they are seen to move, and not dropped for standing still;
// but not those that send a byte now and then to keep what others wait for.
import { closeSync, constants, openSync, readFileSync, writeFileSync, writeSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import type { UringStream } from '../../../../daemon/uring/stream.ts';
import { request } from '../../../support/nbd/messages.ts';
import { run } from '../../../support/process/run.ts';
import { tempDirectory } from '../../../support/util/temp-dir.ts';
import { Message } from '../../../support/uring/socket-message.ts';
import { socketPair } from '../../../support/uring/socket-pair.ts';
import { fileOn, makePlane } from '../../../support/uring/data-plane.ts';

const MIB = 2 ** 20;
/** Half of what a pipe holds. */
const PART = 32 * 1024;
const folder = tempDirectory();

interface Ends {
  /** Of the stream. */
  readonly theirs: { readonly input: number; readonly output: number; readonly isSocket: boolean };
  readonly input: number;
  readonly output: number;
}

function socket(): Ends {
  const [mine, theirs] = socketPair();
  return { theirs: { input: theirs, output: theirs, isSocket: true }, input: mine, output: mine };
}

function pipes(): Ends {
  const [to, from] = ['to', 'from'].map((name) => {
    const path = join(folder, name);
    expect(run(folder, 'mkfifo', name).code).toBe(0);
    const reading = openSync(path, constants.O_RDONLY | constants.O_NONBLOCK);
    return { reading, writing: openSync(path, constants.O_WRONLY) };
  }) as unknown as readonly [Pipe, Pipe];
  const theirs = { input: to.reading, output: from.writing, isSocket: false };
  return { theirs, input: from.reading, output: to.writing };
}

interface Pipe {
  readonly reading: number;
  readonly writing: number;
}

class Rig {
  readonly plane = makePlane();
  private readonly fds: number[] = [];

  /** A client of a device of its own, whose file is `name`. */
  connect(name: string, { theirs, input, output }: Ends, bytes = MIB): UringStream {
    writeFileSync(join(folder, name), new Uint8Array(bytes));
    const fd = openSync(join(folder, name), 'r+');
    this.fds.push(fd, ...new Set([input, output]));
    const device = fileOn(this.plane, fd, bytes);
    const target = new Export({ name, device });
    const stream = this.plane.connect(theirs, target, new Uint8Array(0), () => undefined);
    if (stream === null) throw new Error('no place');
    return stream;
  }

  /** `length` bytes of one value, as the socket takes them. */
  send(fd: number, length: number, value: string): void {
    for (let sent = 0; sent < length; sent += PART) {
      writeSync(fd, Buffer.alloc(PART, value));
      this.turns();
    }
  }

  turns(): void {
    for (let i = 0; i < 20; i += 1) this.plane.poll();
  }

  end(): void {
    for (const fd of this.fds) closeSync(fd);
    while (this.plane.streams.size > 0) this.plane.poll();
    expect(this.plane.arena.usedBytes).toBe(0);
    this.plane.close();
  }
}

it.each([
  ['socket', socket],
  ['pair of pipes', pipes],
])('what comes through a %s after the hang-up is in nobody else’s data', (_, make) => {
  const rig = new Rig();
  const [gone, other] = [make(), socket()];
  const stream = rig.connect('gone', gone);
  rig.connect('other', other);
  // A reply it does not read keeps its connection; then a payload begins.
  writeSync(gone.output, request({ type: COMMAND.READ, length: MIB }));
  rig.turns();
  writeSync(gone.output, request({ type: COMMAND.WRITE, length: MIB }));
  rig.send(gone.output, 2 * PART, 'A');
  stream.hangUp();
  rig.turns();
  expect(rig.plane.arena.usedBytes).toBe(MIB);

  writeSync(other.output, request({ type: COMMAND.WRITE, length: MIB }));
  rig.send(other.output, MIB / 2, 'B');
  try {
    rig.send(gone.output, PART, 'A');
  } catch (error) {
    expect(error).toMatchObject({ code: 'EPIPE' });
  }
  rig.send(other.output, MIB / 2, 'B');
  // On a busy machine a thread of the kernel writes it, some turns later.
  const answer = new Message(rig.plane, SIZE.SIMPLE_REPLY);
  while (answer.receive(other.input) !== SIZE.SIMPLE_REPLY) rig.plane.poll();
  expect(readFileSync(join(folder, 'other')).equals(Buffer.alloc(MIB, 'B'))).toBe(true);
  rig.end();
});

it.each([
  ['in the middle of a payload', COMMAND.WRITE, new Uint8Array(100)],
  ['behind a reply it does not read', COMMAND.READ, request({ type: COMMAND.FLUSH })],
] as const)('a client that sends byte after byte %s stands still', (_, type, bytes) => {
  const rig = new Rig();
  const ends = socket();
  const stream = rig.connect('still', ends, 2 * MIB);
  writeSync(ends.output, request({ type, length: MIB + 4096 }));
  rig.turns();
  if (type === COMMAND.WRITE) rig.send(ends.output, MIB, 'A');
  const before = stream.activity;
  for (const byte of bytes) {
    writeSync(ends.output, Uint8Array.of(byte));
    rig.turns();
  }
  expect([stream.isHoldingUp, stream.activity]).toEqual([true, before]);
  rig.end();
});

it('a client that sends or reads slowly moves long before it is done', () => {
  const rig = new Rig();
  const ends = socket();
  const length = 16 * MIB;
  const stream = rig.connect('slow', ends, length);
  writeSync(ends.output, request({ type: COMMAND.WRITE, length }));
  rig.send(ends.output, PART, 'A');
  let before = stream.activity;
  rig.send(ends.output, length / 2, 'A');
  expect(stream.activity - before).toBeGreaterThan(2);
  rig.send(ends.output, length / 2 - PART, 'A');
  const part = new Message(rig.plane, PART);
  const read = (bytes: number): void => {
    let left = bytes;
    while (left > 0) {
      rig.plane.poll();
      left -= Math.max(0, part.receive(ends.input));
    }
  };
  read(SIZE.SIMPLE_REPLY);

  writeSync(ends.output, request({ type: COMMAND.READ, length }));
  read(PART);
  before = stream.activity;
  read(length / 2);
  expect(stream.activity).toBeGreaterThan(before);
  rig.end();
});
