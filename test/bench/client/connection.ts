// One NBD connection of the benchmark's built-in load generator. The connection keeps a fixed
// number of requests in flight (the load's `depth`).
//
// The generator is slower than fio and uses more CPU, so it is used only where fio is unsuitable,
// such as for FUA writes, very many connections and per-connection request counts.
import { randomFillSync } from 'node:crypto';

import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import type { Address } from '../servers.ts';
import type { Load } from '../types.ts';

/** The job that the benchmark passes to the load generator as JSON. */
export interface LoadJob {
  readonly load: Load;
  /** The server's address. Only the Unix socket path is used. */
  readonly address: Address;
  /** A `#` in the name is replaced by the connection's index. */
  readonly exportName: string;
  /** Requests stay within this many bytes from the start of the export. */
  readonly sizeBytes: number;
  readonly seconds: number;
}

/** Generates load on one connection. Call `connect`, `start` and `finish` in that order. */
export class LoadConnection {
  /** The latency of every completed request. */
  readonly latenciesUs: number[] = [];
  /** Resolves after `finish`, once all requests have completed. Rejects if a request fails. */
  finished: Promise<void> = Promise.resolve();
  private client: RawClient | undefined;
  private readonly job: LoadJob;
  private readonly index: number;
  private readonly blockCount: number;
  private readonly payload: Buffer;
  /** The block number of the previous request. Connections start at evenly spaced blocks. */
  private position: number;
  private isFinished = false;

  constructor(job: LoadJob, index: number) {
    this.job = job;
    this.index = index;
    const { blockBytes, connections } = job.load;
    this.payload = randomFillSync(Buffer.alloc(blockBytes));
    this.blockCount = Math.floor(job.sizeBytes / blockBytes);
    this.position = Math.floor((index * this.blockCount) / connections);
  }

  /**
   * Connects and completes the NBD handshake. Rejects if the server closes the connection first.
   */
  async connect(): Promise<void> {
    const { address, exportName } = this.job;
    const name = exportName.replace('#', String(this.index));
    this.client = await RawClient.open({ kind: 'unix', path: address.path }, name);
  }

  /**
   * Starts sending requests in the background and sets `finished`. Does nothing if the pattern is
   * `idle`, or if `connect` has not succeeded.
   */
  start(): void {
    const { pattern, depth } = this.job.load;
    if (this.client !== undefined && pattern !== 'idle')
      this.finished = this.run(this.client, depth);
  }

  /**
   * Stops sending new requests. When the last reply has arrived, the connection sends NBD_CMD_DISC
   * and `finished` resolves. An `idle` connection sends NBD_CMD_DISC immediately.
   */
  finish(): void {
    this.isFinished = true;
    if (this.job.load.pattern === 'idle') this.client?.send(encodeRequest({ type: COMMAND.DISC }));
  }

  /**
   * Sends `depth` requests, and a new one after each reply until `finish` is called. Records each
   * latency, and finally sends NBD_CMD_DISC. Rejects if a reply has an error or an unknown cookie.
   */
  private async run(client: RawClient, depth: number): Promise<void> {
    /** The requests in flight, indexed by their NBD cookies. */
    const slots = Array.from({ length: depth }, (_, slot) => this.sendRequest(client, slot));
    for (let inFlight = depth; inFlight > 0;) {
      const { error, cookieLow: slot } = await client.readReply();
      const pending = slots[slot];
      if (error !== 0 || pending === undefined) {
        throw new Error(`request ${slot} failed with error ${error}`);
      }
      if (pending.isRead) await client.read(this.job.load.blockBytes);
      this.latenciesUs.push((performance.now() - pending.sentAtMs) * 1000);
      if (this.isFinished) inFlight -= 1;
      else slots[slot] = this.sendRequest(client, slot);
    }
    client.send(encodeRequest({ type: COMMAND.DISC }));
  }

  /**
   * Sends one READ or WRITE of the next block (wrapping at the end) or of a random block, depending
   * on the load's access pattern. With the pattern `randrw`, half of the requests are reads. Writes
   * have FUA if the load says so. This client never sends FLUSH.
   */
  private sendRequest(
    client: RawClient,
    cookie: number,
  ): { readonly sentAtMs: number; readonly isRead: boolean } {
    const { pattern, blockBytes: length, sync } = this.job.load;
    const isRead = pattern.endsWith('read') || (pattern === 'randrw' && Math.random() < 0.5);
    const isSequential = pattern === 'read' || pattern === 'write';
    this.position = isSequential
      ? (this.position + 1) % this.blockCount
      : Math.floor(Math.random() * this.blockCount);
    const type = isRead ? COMMAND.READ : COMMAND.WRITE;
    const flags = !isRead && sync === 'fua' ? COMMAND_FLAG.FUA : 0;
    const sentAtMs = performance.now();
    client.send(encodeRequest({ type, cookie, flags, offset: this.position * length, length }));
    if (!isRead) client.send(this.payload);
    return { sentAtMs, isRead };
  }
}
