// Tests clients of a suspended device on the io_uring engine. A client that disconnects must stop
// counting toward the connection limit (free its slot), and a client that only half-closes must
// still receive its replies.
import { closeSync } from 'node:fs';

import type { SuspendableDevice } from '../../../../core/target/suspendable.ts';
import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
import { shutdown } from '../../../../daemon/host/data-path/syscall.ts';
import { needs } from '../../../support/capabilities.ts';
import { createLinearDevice } from '../../../support/fakes/linear-device.ts';
import { MemoryDevice } from '../../../support/fakes/memory-device.ts';
import { concatBytes } from '../../../support/util/hex.ts';
import { encodeRequest } from '../../../support/nbd/messages.ts';
import { SocketMessage } from '../../../support/uring/socket-message.ts';
import { connectClient, createDataPlane } from '../../../support/uring/data-plane.ts';

needs('io_uring');

const { READ } = COMMAND;
const BLOCK = 4096;
const SHUT_WR = 1;
const TURNS = 20;

/**
 * An io_uring event loop (DataPlane) that exports `mapped`, a linear device in memory that the
 * tests suspend. The loop runs only when it is polled.
 */
class Harness {
  readonly plane = createDataPlane();
  readonly mapped: SuspendableDevice;
  private readonly target: Export;
  private readonly length: number;

  /** `length` is the size in bytes of each READ, and also of the device. */
  constructor(length = BLOCK) {
    const { loop } = this.plane;
    const sectors = length / 512;
    this.length = length;
    const disk = new MemoryDevice({ loop, sectors });
    this.mapped = createLinearDevice(disk);
    this.target = new Export({ name: 'x', device: this.mapped });
  }

  /**
   * Connects a client, sends one READ per cookie, lets the server run, and returns the client's
   * descriptor.
   */
  connect(...cookies: readonly number[]): number {
    const clientFd = connectClient(this.plane, this.target);
    const message = new SocketMessage(this.plane, cookies.length * SIZE.REQUEST);
    const requests = cookies.map((cookie) =>
      encodeRequest({ type: READ, cookie, length: this.length }),
    );
    message.bytes.set(concatBytes(...requests));
    expect(message.send(clientFd)).toBe(message.bytes.length);
    this.runTurns();
    return clientFd;
  }

  /** Consumes the replies that have arrived, and returns their cookies. */
  readReplyCookies(client: number): readonly number[] {
    const replyBytes = SIZE.SIMPLE_REPLY + this.length;
    const replyBuffer = new SocketMessage(this.plane, replyBytes);
    const cookies: number[] = [];
    while (replyBuffer.receive(client) === replyBytes) {
      const { bytes } = replyBuffer;
      cookies.push(new DataView(bytes.buffer, bytes.byteOffset).getUint32(12));
    }
    return cookies;
  }

  /** Reads until the server closes the connection, and returns the number of bytes received. */
  drain(client: number): number {
    const chunk = new SocketMessage(this.plane, BLOCK * 16);
    let bytes = 0;
    for (let received = chunk.receive(client); received !== 0; received = chunk.receive(client)) {
      if (received < 0) this.runTurns();
      else bytes += received;
    }
    return bytes;
  }

  /** Runs TURNS iterations of the event loop. */
  runTurns(): void {
    for (let i = 0; i < TURNS; i += 1) this.plane.poll();
  }
}

it('frees the slot of a client that disconnects while the device is suspended', () => {
  const harness = new Harness();
  harness.mapped.suspendIo({ complete: () => undefined });
  for (let i = 0; i < 8; i += 1) {
    closeSync(harness.connect(1));
    harness.runTurns();
    expect(harness.plane.streams.size).toBe(0);
  }
  harness.mapped.resumeIo();
  harness.runTurns();
  expect(harness.plane.arena.usedBytes).toBe(0);
  harness.plane.close();
});

it('answers a half-closed client when the device is resumed', () => {
  const harness = new Harness();
  harness.mapped.suspendIo({ complete: () => undefined });
  const client = harness.connect(1);
  shutdown(client, SHUT_WR);
  harness.runTurns();
  expect(harness.readReplyCookies(client)).toEqual([]);
  harness.mapped.resumeIo();
  harness.runTurns();
  expect(harness.readReplyCookies(client)).toEqual([1]);
  expect(harness.plane.streams.size).toBe(0);
  closeSync(client);
  harness.plane.close();
});

it('answers a client that half-closes after the resume while its requests wait for memory', () => {
  const harness = new Harness(2 ** 20);
  harness.mapped.suspendIo({ complete: () => undefined });
  const client = harness.connect(...Array.from({ length: 40 }, (_, i) => i));
  harness.mapped.resumeIo();
  harness.runTurns();
  shutdown(client, SHUT_WR);
  harness.runTurns();
  expect(harness.drain(client)).toBe(40 * (SIZE.SIMPLE_REPLY + 2 ** 20));
  closeSync(client);
  harness.plane.close();
});
