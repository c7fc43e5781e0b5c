// Tests the io_uring engine with clients that are in the middle of a large request:
//
// - After the server hangs up, bytes that the client still sends must not reach the buffer of
//   another client's request.
// - A slow client must count as making progress (`activity`), so that it is not dropped as stalled.
// - A client that only trickles single bytes while it pins memory must not count as making
//   progress.
import { closeSync, constants, openSync, readFileSync, writeFileSync, writeSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import type { UringStream } from '../../../../daemon/uring/stream.ts';
import { needs } from '../../../support/capabilities.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { runSync } from '../../../support/process/run.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import { socketPair } from '../../../support/uring/socket-pair.ts';
import { createUringFile, createDataPlane } from '../../../support/uring/data-plane.ts';

needs('io_uring');

const MIB = 2 ** 20;
/** Half the capacity of a pipe. */
const CHUNK_BYTES = 32 * 1024;
const dir = createTempDir();

/**
 * Both ends of one connection. The client reads replies from `input` and writes requests to
 * `output`.
 */
interface Endpoints {
  /** The descriptors that the server's stream uses. The other two fields are the client's. */
  readonly serverEnd: {
    readonly input: number;
    readonly output: number;
    readonly isSocket: boolean;
  };
  readonly input: number;
  readonly output: number;
}

function createSocketEnds(): Endpoints {
  const [clientFd, serverFd] = socketPair();
  return {
    serverEnd: { input: serverFd, output: serverFd, isSocket: true },
    input: clientFd,
    output: clientFd,
  };
}

/** Returns a connection made of two FIFOs. The FIFOs have fixed names, so call this only once. */
function createPipeEnds(): Endpoints {
  const [to, from] = ['to', 'from'].map((name) => {
    const path = join(dir, name);
    expect(runSync(dir, 'mkfifo', name).code).toBe(0);
    const readFd = openSync(path, constants.O_RDONLY | constants.O_NONBLOCK);
    return { readFd, writeFd: openSync(path, constants.O_WRONLY) };
  }) as unknown as readonly [Pipe, Pipe];
  const serverEnd = { input: to.readFd, output: from.writeFd, isSocket: false };
  return { serverEnd, input: from.readFd, output: to.writeFd };
}

interface Pipe {
  readonly readFd: number;
  readonly writeFd: number;
}

/**
 * An io_uring event loop (DataPlane) that runs only when the test polls it. Its arena is the
 * payload memory that all clients share.
 */
class Harness {
  readonly plane = createDataPlane();
  private readonly fds: number[] = [];

  /**
   * Creates the zero-filled file `name` of `bytes` bytes, and serves it on the given connection.
   * Returns the stream, which is the server's object for the connection.
   */
  connect(name: string, { serverEnd, input, output }: Endpoints, bytes = MIB): UringStream {
    writeFileSync(join(dir, name), new Uint8Array(bytes));
    const fd = openSync(join(dir, name), 'r+');
    this.fds.push(fd, ...new Set([input, output]));
    const device = createUringFile(this.plane, fd, bytes);
    const target = new Export({ name, device });
    const stream = this.plane.connect(serverEnd, target, new Uint8Array(0), () => undefined);
    if (stream === null) throw new Error('no free connection slot');
    return stream;
  }

  /** Sends `length` bytes of `value` in chunks, and lets the server run after each chunk. */
  send(fd: number, length: number, value: string): void {
    for (let sent = 0; sent < length; sent += CHUNK_BYTES) {
      writeSync(fd, Buffer.alloc(CHUNK_BYTES, value));
      this.runTurns();
    }
  }

  /** Runs 20 iterations of the event loop, and lets the kernel workers finish after each one. */
  runTurns(): void {
    for (let i = 0; i < 20; i += 1) {
      this.plane.poll();
      this.plane.ring.waitForDiskIo();
    }
  }

  /**
   * Closes all clients and files, asserts that the arena is empty again, and closes the event loop.
   */
  close(): void {
    for (const fd of this.fds) closeSync(fd);
    while (this.plane.streams.size > 0) this.plane.poll();
    expect(this.plane.arena.usedBytes).toBe(0);
    this.plane.close();
  }
}

it.each([
  ['socket', createSocketEnds],
  ['pair of pipes', createPipeEnds],
])(
  'keeps bytes that arrive on a %s after a hang-up out of the data of other clients',
  (_, createEnds) => {
    const harness = new Harness();
    const [hungUp, other] = [createEnds(), createSocketEnds()];
    const stream = harness.connect('gone', hungUp);
    harness.connect('other', other);
    // An unread reply keeps the connection open. Then the client starts to send a WRITE payload.
    writeSync(hungUp.output, encodeRequest({ type: COMMAND.READ, length: MIB }));
    harness.runTurns();
    writeSync(hungUp.output, encodeRequest({ type: COMMAND.WRITE, length: MIB }));
    harness.send(hungUp.output, 2 * CHUNK_BYTES, 'A');
    stream.hangUp();
    harness.runTurns();
    expect(harness.plane.arena.usedBytes).toBe(MIB);

    writeSync(other.output, encodeRequest({ type: COMMAND.WRITE, length: MIB }));
    harness.send(other.output, MIB / 2, 'B');
    try {
      harness.send(hungUp.output, CHUNK_BYTES, 'A');
    } catch (error) {
      expect(error).toMatchObject({ code: 'EPIPE' });
    }
    harness.send(other.output, MIB / 2, 'B');
    // On a busy machine, a kernel worker thread completes the write some iterations later.
    const reply = new SocketMessage(harness.plane, SIZE.SIMPLE_REPLY);
    while (reply.receive(other.input) !== SIZE.SIMPLE_REPLY) harness.plane.poll();
    expect(readFileSync(join(dir, 'other')).equals(Buffer.alloc(MIB, 'B'))).toBe(true);
    harness.close();
  },
);

it.each([
  ['in the middle of a payload', COMMAND.WRITE, new Uint8Array(100)],
  ['behind a reply it does not read', COMMAND.READ, encodeRequest({ type: COMMAND.FLUSH })],
] as const)('sees no progress in a client that sends single bytes %s', (_, type, bytes) => {
  const harness = new Harness();
  const endpoints = createSocketEnds();
  const stream = harness.connect('still', endpoints, 2 * MIB);
  writeSync(endpoints.output, encodeRequest({ type, length: MIB + 4096 }));
  harness.runTurns();
  if (type === COMMAND.WRITE) harness.send(endpoints.output, MIB, 'A');
  const before = stream.activity;
  for (const byte of bytes) {
    writeSync(endpoints.output, Uint8Array.of(byte));
    harness.runTurns();
  }
  expect(stream.isPinningMemory).toBe(true);
  expect(stream.activity).toEqual(before);
  harness.close();
});

it('sees progress in a slow client long before its transfer completes', () => {
  const harness = new Harness();
  const endpoints = createSocketEnds();
  const length = 16 * MIB;
  const stream = harness.connect('slow', endpoints, length);
  writeSync(endpoints.output, encodeRequest({ type: COMMAND.WRITE, length }));
  harness.send(endpoints.output, CHUNK_BYTES, 'A');
  let before = stream.activity;
  harness.send(endpoints.output, length / 2, 'A');
  expect(stream.activity - before).toBeGreaterThan(2);
  harness.send(endpoints.output, length / 2 - CHUNK_BYTES, 'A');
  const chunk = new SocketMessage(harness.plane, CHUNK_BYTES);
  /** Polls the server, and receives and discards at least `bytes` bytes of replies. */
  const read = (bytes: number): void => {
    let left = bytes;
    while (left > 0) {
      harness.plane.poll();
      left -= Math.max(0, chunk.receive(endpoints.input));
    }
  };
  read(SIZE.SIMPLE_REPLY);

  writeSync(endpoints.output, encodeRequest({ type: COMMAND.READ, length }));
  read(CHUNK_BYTES);
  before = stream.activity;
  read(length / 2);
  expect(stream.activity).toBeGreaterThan(before);
  harness.close();
});
