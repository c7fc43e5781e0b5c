// Tests the io_uring engine with clients that are in the middle of a large request:
//
// - After the server hangs up, bytes that the client still sends must not reach the buffer of
//   another client's request.
// - A slow client must count as making progress (`activity`), so that it is not dropped as stalled.
// - A client that only trickles single bytes while it pins memory must not count as making
//   progress.
import { closeSync, openSync, readFileSync, writeFileSync, writeSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import type { UringStream } from '../../../../daemon/engine/uring/stream.ts';
import { needs } from '../../../support/capabilities.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import { socketPair } from '../../../support/uring/socket-pair.ts';
import { createUringFile, createDataPlane } from '../../../support/uring/data-plane.ts';

needs('io_uring');

const MIB = 2 ** 20;
/** A chunk fits in the socket's buffer, so that the client never blocks. */
const CHUNK_BYTES = 32 * 1024;
const dir = createTempDir();

/** Both ends of one connection. */
interface Endpoints {
  readonly clientFd: number;
  readonly serverFd: number;
}

function createSocketEnds(): Endpoints {
  const [clientFd, serverFd] = socketPair();
  return { clientFd, serverFd };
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
  connect(name: string, { clientFd, serverFd }: Endpoints, bytes = MIB): UringStream {
    writeFileSync(join(dir, name), new Uint8Array(bytes));
    const fd = openSync(join(dir, name), 'r+');
    this.fds.push(fd, clientFd);
    const device = createUringFile(this.plane, fd, bytes);
    const target = new Export({ name, device });
    const stream = this.plane.connect({ fd: serverFd }, target, new Uint8Array(0), () => undefined);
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

it('keeps bytes that arrive after a hang-up out of the data of other clients', () => {
  const harness = new Harness();
  const [hungUp, other] = [createSocketEnds(), createSocketEnds()];
  const stream = harness.connect('gone', hungUp);
  harness.connect('other', other);
  // An unread reply keeps the connection open. Then the client starts to send a WRITE payload.
  writeSync(hungUp.clientFd, encodeRequest({ type: COMMAND.READ, length: MIB }));
  harness.runTurns();
  writeSync(hungUp.clientFd, encodeRequest({ type: COMMAND.WRITE, length: MIB }));
  harness.send(hungUp.clientFd, 2 * CHUNK_BYTES, 'A');
  stream.hangUp();
  harness.runTurns();
  expect(harness.plane.arena.usedBytes).toBe(MIB);

  writeSync(other.clientFd, encodeRequest({ type: COMMAND.WRITE, length: MIB }));
  harness.send(other.clientFd, MIB / 2, 'B');
  try {
    harness.send(hungUp.clientFd, CHUNK_BYTES, 'A');
  } catch (error) {
    expect(error).toMatchObject({ code: 'EPIPE' });
  }
  harness.send(other.clientFd, MIB / 2, 'B');
  // On a busy machine, a kernel worker thread completes the write some iterations later.
  const reply = new SocketMessage(harness.plane, SIZE.SIMPLE_REPLY);
  while (reply.receive(other.clientFd) !== SIZE.SIMPLE_REPLY) harness.plane.poll();
  expect(readFileSync(join(dir, 'other')).equals(Buffer.alloc(MIB, 'B'))).toBe(true);
  harness.close();
});

it.each([
  ['in the middle of a payload', COMMAND.WRITE, new Uint8Array(100)],
  ['behind a reply it does not read', COMMAND.READ, encodeRequest({ type: COMMAND.FLUSH })],
] as const)('sees no progress in a client that sends single bytes %s', (_, type, bytes) => {
  const harness = new Harness();
  const endpoints = createSocketEnds();
  const stream = harness.connect('still', endpoints, 2 * MIB);
  writeSync(endpoints.clientFd, encodeRequest({ type, length: MIB + 4096 }));
  harness.runTurns();
  if (type === COMMAND.WRITE) harness.send(endpoints.clientFd, MIB, 'A');
  const before = stream.activity;
  for (const byte of bytes) {
    writeSync(endpoints.clientFd, Uint8Array.of(byte));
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
  writeSync(endpoints.clientFd, encodeRequest({ type: COMMAND.WRITE, length }));
  harness.send(endpoints.clientFd, CHUNK_BYTES, 'A');
  let before = stream.activity;
  harness.send(endpoints.clientFd, length / 2, 'A');
  expect(stream.activity - before).toBeGreaterThan(2);
  harness.send(endpoints.clientFd, length / 2 - CHUNK_BYTES, 'A');
  const chunk = new SocketMessage(harness.plane, CHUNK_BYTES);
  /** Polls the server, and receives and discards at least `bytes` bytes of replies. */
  const read = (bytes: number): void => {
    let left = bytes;
    while (left > 0) {
      harness.plane.poll();
      left -= Math.max(0, chunk.receive(endpoints.clientFd));
    }
  };
  read(SIZE.SIMPLE_REPLY);

  writeSync(endpoints.clientFd, encodeRequest({ type: COMMAND.READ, length }));
  read(CHUNK_BYTES);
  before = stream.activity;
  read(length / 2);
  expect(stream.activity).toBeGreaterThan(before);
  harness.close();
});
