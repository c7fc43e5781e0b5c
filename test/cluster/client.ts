// A client that tries both hosts all the time, writes and reads where it is let in, and knows what it was told.
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../../core/base/prng.ts';
import { COMMAND, COMMAND_FLAG } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { waitUntil } from './host.ts';

const BLOCK_BYTES = 4096;
/** The client uses so much at the start of the device. */
const USED_BYTES = 2 * 2 ** 20;
const BLOCKS = USED_BYTES / BLOCK_BYTES;

const PAUSE_MS = 25;
const RECONNECT_MS = 250;

interface HostEndpoint {
  readonly name: string;
  readonly socket: string;
}

export interface AckedWrite {
  readonly host: string;
  /** Counts the connections of the client, to both hosts. */
  readonly connection: number;
  readonly sentMs: number;
  readonly ackedMs: number;
}

export class FailoverClient {
  /** Every write that was acknowledged, in order. */
  readonly ackedWrites: AckedWrite[] = [];
  readonly violations: string[] = [];
  /** For each block the tags it may hold: the last that was acknowledged, and those sent since. */
  private readonly allowedTags = Array.from({ length: BLOCKS }, () => [0]);
  /** Blocks with a request under way, on either host. */
  private readonly busyBlocks = new Set<number>();
  private readonly servers: readonly HostEndpoint[];
  private readonly prng: Prng;
  private lastTag = 0;
  private connections = 0;
  private isPaused = false;
  private isClosed = false;

  constructor(servers: readonly HostEndpoint[], prng: Prng) {
    this.prng = prng;
    this.servers = servers;
  }

  start(): void {
    for (const server of this.servers) void this.connectLoop(server);
  }

  close(): void {
    this.isClosed = true;
  }

  /** Runs `look` while no request is under way. */
  async whilePaused(action: () => Promise<void>): Promise<void> {
    this.isPaused = true;
    try {
      await waitUntil(
        'each request of the client is answered',
        () => this.busyBlocks.size === 0,
        10,
      );
      await action();
    } finally {
      this.isPaused = false;
    }
  }

  /** Reads all that it has ever written. */
  verifyAll(server: HostEndpoint): Promise<void> {
    return this.whilePaused(async () => {
      const client = await open(server);
      client.send(encodeRequest({ type: COMMAND.READ, cookie: 1, offset: 0, length: USED_BYTES }));
      const { error } = await client.readReply();
      if (error !== 0) throw new Error(`${server.name} answers a read with error ${error}`);
      for (let block = 0; block < BLOCKS; block += 1) {
        this.verifyBlock(server, block, await client.read(BLOCK_BYTES));
      }
      client.socket.destroy();
    });
  }

  private async connectLoop(server: HostEndpoint): Promise<void> {
    while (!this.isClosed) {
      const client = await open(server).catch(() => null);
      if (client !== null) await this.runIo(server, client);
      await sleep(RECONNECT_MS);
    }
  }

  /** Until a request fails. */
  private async runIo(server: HostEndpoint, client: RawClient): Promise<void> {
    this.connections += 1;
    const connection = this.connections;
    for (let isOk = true; isOk && !this.isClosed;) {
      await sleep(PAUSE_MS);
      const block = this.prng.below(BLOCKS);
      if (this.isPaused || this.busyBlocks.has(block)) continue;
      this.busyBlocks.add(block);
      const outcome = this.prng.ratio(1, 3)
        ? this.read(server, client, block)
        : this.write(server, client, block, connection);
      isOk = await outcome.catch(() => false);
      this.busyBlocks.delete(block);
    }
    client.socket.destroy();
  }

  private async read(server: HostEndpoint, client: RawClient, block: number): Promise<boolean> {
    client.send(encodeRequest({ type: COMMAND.READ, ...blockRange(block) }));
    if ((await client.readReply()).error !== 0) return false;
    this.verifyBlock(server, block, await client.read(BLOCK_BYTES));
    return true;
  }

  private async write(
    server: HostEndpoint,
    client: RawClient,
    block: number,
    connection: number,
  ): Promise<boolean> {
    this.lastTag += 1;
    const tag = this.lastTag;
    const flags = this.prng.ratio(1, 10) ? COMMAND_FLAG.FUA : 0;
    const sentMs = Date.now();
    this.allowedTags[block]?.push(tag);
    client.send(
      encodeRequest({ type: COMMAND.WRITE, flags, ...blockRange(block) }, makeBlock(tag)),
    );
    if ((await client.readReply()).error !== 0) return false;
    this.allowedTags[block] = [tag];
    const write = { host: server.name, connection, sentMs, ackedMs: Date.now() };
    if (this.isInterleaved(write)) {
      this.violations.push(`both hosts serve at ${new Date(write.ackedMs).toISOString()}`);
    }
    this.ackedWrites.push(write);
    return true;
  }

  /** The other host has acknowledged a write that was sent after this connection's first, before this one was sent. */
  private isInterleaved(write: AckedWrite): boolean {
    const first = this.ackedWrites.find(({ connection }) => connection === write.connection);
    const other = this.ackedWrites.findLast(
      ({ host, ackedMs }) => host !== write.host && ackedMs < write.sentMs,
    );
    return first !== undefined && other !== undefined && other.sentMs > first.ackedMs;
  }

  private verifyBlock(server: HostEndpoint, block: number, content: Buffer): void {
    const allowedTags = this.allowedTags[block] ?? [];
    if (allowedTags.some((tag) => content.equals(makeBlock(tag)))) return;
    const actualTag = content.readUInt32LE(0);
    this.violations.push(
      `${server.name} has write ${actualTag} in block ${block}, not ${allowedTags.join(' or ')}`,
    );
  }
}

/** @throws if the host is off, or does not have the device */
function open({ socket }: HostEndpoint): Promise<RawClient> {
  return RawClient.open({ kind: 'unix', path: socket }, 'data');
}

function blockRange(block: number): { cookie: number; offset: number; length: number } {
  return { cookie: 1, offset: block * BLOCK_BYTES, length: BLOCK_BYTES };
}

function makeBlock(tag: number): Buffer {
  const word = Buffer.alloc(4);
  word.writeUInt32LE(tag);
  return Buffer.alloc(BLOCK_BYTES, word);
}
