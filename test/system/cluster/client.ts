// The NBD client of the cluster test (README.md). The client keeps trying to connect to the service
// on both hosts, and reads and writes random blocks on whichever host accepts. Each write fills a block
// with a unique number, its tag. The client reports a violation if an acknowledged write is lost or
// if both hosts serve at the same time.
import { dirname, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../../support/util/prng.ts';
import { COMMAND, COMMAND_FLAG } from '../../../core/nbd/proto.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { waitUntil } from './host.ts';

const BLOCK_BYTES = 4096;
/** The client accesses only this many bytes at the start of the device. */
const USED_BYTES = 2 * 2 ** 20;
const BLOCKS = USED_BYTES / BLOCK_BYTES;

/** The delay before each request on a connection. */
const PAUSE_MS = 25;
const RECONNECT_MS = 250;

/** A host's name, and the path of the Unix socket on which its daemon serves NBD. */
interface HostEndpoint {
  readonly name: string;
  readonly socket: string;
}

/** A write that a host has acknowledged. The times are values of `Date.now()`. */
export interface AckedWrite {
  readonly host: string;
  /** The sequence number of the connection, counted across both hosts. */
  readonly connection: number;
  readonly sentMs: number;
  readonly ackedMs: number;
}

export class FailoverClient {
  /** All acknowledged writes, in the order of their acknowledgment. */
  readonly ackedWrites: AckedWrite[] = [];
  readonly violations: string[] = [];
  /**
   * The tags that each block may contain: the tag of the last acknowledged write, and the tags of
   * later writes that failed or are unanswered. Tag 0 stands for the initial zeros.
   */
  private readonly allowedTags = Array.from({ length: BLOCKS }, () => [0]);
  /** The blocks with a request in flight to either host. */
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

  /**
   * Starts one background loop per host, which connects and sends requests until `close` is called.
   */
  start(): void {
    for (const server of this.servers) void this.connectLoop(server);
  }

  /** Tells the background loops to end, without waiting for them. */
  close(): void {
    this.isClosed = true;
  }

  /**
   * Pauses new requests, waits for those in flight, runs `action`, and then resumes the requests.
   */
  async whilePaused(action: () => Promise<void>): Promise<void> {
    this.isPaused = true;
    try {
      await waitUntil(
        'all requests of the client have completed',
        () => this.busyBlocks.size === 0,
        10,
      );
      await action();
    } finally {
      this.isPaused = false;
    }
  }

  /**
   * Pauses the random requests, reads all used blocks from `server` on a new connection, and
   * records a violation for each block with wrong content.
   * @throws Error if the connection or the read fails.
   */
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

  /**
   * Connects to the host and runs I/O, again and again until the client is closed. Connection
   * errors are ignored, because normally only one of the hosts serves.
   */
  private async connectLoop(server: HostEndpoint): Promise<void> {
    while (!this.isClosed) {
      const client = await open(server).catch(() => null);
      if (client !== null) await this.runIo(server, client);
      await sleep(RECONNECT_MS);
    }
  }

  /**
   * Sends one random request at a time, two writes for each read on average, until a request fails
   * or the client is closed. Then disconnects. A failed request is not a violation.
   */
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

  /**
   * Reads the block and records a violation if its content is wrong. Returns false if the server
   * replies with an error.
   */
  private async read(server: HostEndpoint, client: RawClient, block: number): Promise<boolean> {
    client.send(encodeRequest({ type: COMMAND.READ, ...blockRange(block) }));
    if ((await client.readReply()).error !== 0) return false;
    this.verifyBlock(server, block, await client.read(BLOCK_BYTES));
    return true;
  }

  /**
   * Writes a new tag to the block, with FUA in one of ten cases. Returns false if the server
   * replies with an error. Otherwise the new tag becomes the only allowed one, the write is added
   * to `ackedWrites`, and a violation is recorded if the write proves that both hosts served at
   * once.
   */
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

  /**
   * Returns whether both hosts served at once. That is proven if a write to the other host was sent
   * and acknowledged entirely between the first write of this connection and `write`.
   */
  private isInterleaved(write: AckedWrite): boolean {
    const first = this.ackedWrites.find(({ connection }) => connection === write.connection);
    const other = this.ackedWrites.findLast(
      ({ host, ackedMs }) => host !== write.host && ackedMs < write.sentMs,
    );
    return first !== undefined && other !== undefined && other.sentMs > first.ackedMs;
  }

  /**
   * Records a violation unless `content` is entirely filled with one of the block's allowed tags.
   */
  private verifyBlock(server: HostEndpoint, block: number, content: Buffer): void {
    const allowedTags = this.allowedTags[block] ?? [];
    if (allowedTags.some((tag) => content.equals(makeBlock(tag)))) return;
    const actualTag = content.readUInt32LE(0);
    this.violations.push(
      `${server.name} has write ${actualTag} in block ${block}, not ${allowedTags.join(' or ')}`,
    );
  }
}

/**
 * Connects to the export `data` through the service on a host (shims/Filesystem).
 * @throws Error if the host is off or does not run the service.
 */
function open({ socket }: HostEndpoint): Promise<RawClient> {
  return RawClient.open({ kind: 'unix', path: join(dirname(socket), 'service.sock') }, 'data');
}

/**
 * Returns the request fields that address a block. The cookie is constant, because a connection has
 * only one request in flight.
 */
function blockRange(block: number): { cookie: number; offset: number; length: number } {
  return { cookie: 1, offset: block * BLOCK_BYTES, length: BLOCK_BYTES };
}

/** Returns a block that repeats `tag` as a 32-bit little-endian number. */
function makeBlock(tag: number): Buffer {
  const word = Buffer.alloc(4);
  word.writeUInt32LE(tag);
  return Buffer.alloc(BLOCK_BYTES, word);
}
