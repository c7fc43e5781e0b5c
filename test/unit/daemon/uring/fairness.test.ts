// Tests that one data plane (the io_uring event loop of a thread) serves many NBD clients fairly:
// all clients make progress, and a client with a deep queue cannot starve the others.
import { closeSync, openSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Export } from '../../../../core/export/export.ts';
import { COMMAND, SIZE } from '../../../../core/nbd/proto.ts';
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

needs('io_uring', 'nonblocking reads');

const CLIENTS = 64;
const DEPTH = 4;
const REPLIES_PER_CLIENT = 100;
const FILE_BYTES = 2 ** 20;
/** Hundreds of loop iterations suffice. The limit makes a starved client fail instead of hang. */
const MAX_TURNS = 1_000_000;
const path = join(createTempDir(), 'leg');

/** An NBD client that keeps `depth` reads in flight and counts the replies. */
class Client {
  replyCount = 0;
  private readonly fd: number;
  private readonly requestBuffer: SocketMessage;
  private readonly replyBuffer: SocketMessage;
  private readonly replyBytes: number;
  private partialBytes = 0;

  /** Sends the first `depth` READs, of `length` bytes each, on the connected socket `fd`. */
  constructor(plane: DataPlane, fd: number, length: number, depth: number) {
    this.fd = fd;
    this.replyBytes = SIZE.SIMPLE_REPLY + length;
    this.requestBuffer = new SocketMessage(plane, SIZE.REQUEST);
    this.requestBuffer.bytes.set(encodeRequest({ type: COMMAND.READ, length }));
    this.replyBuffer = new SocketMessage(plane, depth * this.replyBytes);
    for (let i = 0; i < depth; i += 1) this.requestBuffer.send(fd);
  }

  /**
   * Receives the available bytes without blocking, and sends a new READ for each complete reply.
   */
  pump(): void {
    const received = this.replyBuffer.receive(this.fd);
    if (received <= 0) return;
    this.partialBytes += received;
    while (this.partialBytes >= this.replyBytes) {
      this.partialBytes -= this.replyBytes;
      this.replyCount += 1;
      this.requestBuffer.send(this.fd);
    }
  }
}

/**
 * Creates a data plane and connects one client per queue depth in `depths`. Each client has its own
 * device, but all devices use the same file. Every READ has `bytes` bytes. The returned `close`
 * disconnects the clients and closes the data plane.
 */
function connectClients(
  depths: readonly number[],
  bytes: number,
): { readonly plane: DataPlane; readonly clients: readonly Client[]; close(): void } {
  // Keep the file in the page cache, so that no read depends on how kernel worker threads are
  // scheduled.
  writeFileSync(path, new Uint8Array(FILE_BYTES));
  const plane = createDataPlane(depths.length);
  const fds: number[] = [];
  const clients = depths.map((depth, i) => {
    const fd = openSync(path, 'r+');
    const device = createUringFile(plane, fd, FILE_BYTES);
    const clientFd = connectClient(plane, new Export({ name: `x${i}`, device }));
    fds.push(fd, clientFd);
    return new Client(plane, clientFd, bytes, depth);
  });
  const close = (): void => {
    for (const fd of fds) closeSync(fd);
    while (plane.streams.size > 0) plane.poll();
    plane.close();
  };
  return { plane, clients, close };
}

const countReplies = (clients: readonly Client[]): number =>
  clients.reduce((sum, { replyCount }) => sum + replyCount, 0);

it.each([4096, 65536])(
  'serves 64 clients of 64 devices evenly when they read %d bytes',
  (bytes) => {
    const { plane, clients, close } = connectClients(Array<number>(CLIENTS).fill(DEPTH), bytes);
    for (let turn = 0; countReplies(clients) < CLIENTS * REPLIES_PER_CLIENT; turn += 1) {
      if (turn === MAX_TURNS) throw new Error(`only ${countReplies(clients)} answers`);
      plane.poll();
      for (const client of clients) client.pump();
    }
    const counts = clients.map(({ replyCount }) => replyCount);
    expect(Math.min(...counts)).toBeGreaterThan(REPLIES_PER_CLIENT / 2);
    expect(Math.max(...counts)).toBeLessThan(REPLIES_PER_CLIENT * 2);
    close();
  },
);

it('does not make a client with queue depth 1 wait for the full queues of 16 others', () => {
  const depths = [...Array<number>(16).fill(64), 1];
  const { plane, clients, close } = connectClients(depths, 4096);
  const shallowClient = clients.at(-1);
  for (
    let turn = 0;
    shallowClient !== undefined && shallowClient.replyCount < REPLIES_PER_CLIENT;
    turn += 1
  ) {
    if (turn === MAX_TURNS) throw new Error(`only ${shallowClient.replyCount} answers`);
    plane.poll();
    for (const client of clients) client.pump();
  }
  // The others have 1024 requests in flight, but fewer than 50 of them complete per read of the
  // shallow client.
  expect(countReplies(clients) / REPLIES_PER_CLIENT).toBeLessThan(50);
  close();
});
