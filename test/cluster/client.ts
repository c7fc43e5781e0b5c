// A client that tries both hosts all the time, writes and reads where it is let in, and knows what it was told.
import { setTimeout as sleep } from 'node:timers/promises';

import type { Prng } from '../../core/base/prng.ts';
import { COMMAND, COMMAND_FLAG } from '../../core/nbd/proto.ts';
import { request } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { until } from './host.ts';

const BLOCK_BYTES = 4096;
/** The client uses so much at the start of the device. */
const USED_BYTES = 2 * 2 ** 20;
const BLOCKS = USED_BYTES / BLOCK_BYTES;

const PAUSE_MS = 25;
const RECONNECT_MS = 250;

interface Server {
  readonly name: string;
  readonly socket: string;
}

export interface Acknowledged {
  readonly host: string;
  /** Counts the connections of the client, to both hosts. */
  readonly connection: number;
  readonly sentMs: number;
  readonly atMs: number;
}

export class Client {
  /** Every write that was acknowledged, in order. */
  readonly log: Acknowledged[] = [];
  readonly complaints: string[] = [];
  /** For each block the tags it may hold: the last that was acknowledged, and those sent since. */
  private readonly tags = Array.from({ length: BLOCKS }, () => [0]);
  /** Blocks with a request under way, on either host. */
  private readonly busy = new Set<number>();
  private readonly servers: readonly Server[];
  private readonly prng: Prng;
  private lastTag = 0;
  private connections = 0;
  private isPaused = false;
  private isClosed = false;

  constructor(servers: readonly Server[], prng: Prng) {
    this.prng = prng;
    this.servers = servers;
  }

  start(): void {
    for (const server of this.servers) void this.visit(server);
  }

  close(): void {
    this.isClosed = true;
  }

  /** Runs `look` while no request is under way. */
  async paused(look: () => Promise<void>): Promise<void> {
    this.isPaused = true;
    try {
      await until('each request of the client is answered', () => this.busy.size === 0, 10);
      await look();
    } finally {
      this.isPaused = false;
    }
  }

  /** Reads all that it has ever written. */
  checkAll(server: Server): Promise<void> {
    return this.paused(async () => {
      const link = await open(server);
      link.send(request({ type: COMMAND.READ, cookie: 1, offset: 0, length: USED_BYTES }));
      const { error } = await link.readReply();
      if (error !== 0) throw new Error(`${server.name} answers a read with error ${error}`);
      for (let block = 0; block < BLOCKS; block += 1) {
        this.check(server, block, await link.read(BLOCK_BYTES));
      }
      link.socket.destroy();
    });
  }

  private async visit(server: Server): Promise<void> {
    while (!this.isClosed) {
      const link = await open(server).catch(() => null);
      if (link !== null) await this.use(server, link);
      await sleep(RECONNECT_MS);
    }
  }

  /** Until a request fails. */
  private async use(server: Server, link: RawClient): Promise<void> {
    this.connections += 1;
    const connection = this.connections;
    for (let isWell = true; isWell && !this.isClosed;) {
      await sleep(PAUSE_MS);
      const block = this.prng.below(BLOCKS);
      if (this.isPaused || this.busy.has(block)) continue;
      this.busy.add(block);
      const answer = this.prng.ratio(1, 3)
        ? this.read(server, link, block)
        : this.write(server, link, block, connection);
      isWell = await answer.catch(() => false);
      this.busy.delete(block);
    }
    link.socket.destroy();
  }

  private async read(server: Server, link: RawClient, block: number): Promise<boolean> {
    link.send(request({ type: COMMAND.READ, ...placeOf(block) }));
    if ((await link.readReply()).error !== 0) return false;
    this.check(server, block, await link.read(BLOCK_BYTES));
    return true;
  }

  private async write(
    server: Server,
    link: RawClient,
    block: number,
    connection: number,
  ): Promise<boolean> {
    this.lastTag += 1;
    const tag = this.lastTag;
    const flags = this.prng.ratio(1, 10) ? COMMAND_FLAG.FUA : 0;
    const sentMs = Date.now();
    this.tags[block]?.push(tag);
    link.send(request({ type: COMMAND.WRITE, flags, ...placeOf(block) }, contentOf(tag)));
    if ((await link.readReply()).error !== 0) return false;
    this.tags[block] = [tag];
    const write = { host: server.name, connection, sentMs, atMs: Date.now() };
    if (this.isInterleaved(write)) {
      this.complaints.push(`both hosts serve at ${new Date(write.atMs).toISOString()}`);
    }
    this.log.push(write);
    return true;
  }

  /** The other host has acknowledged a write that was sent after this connection's first, before this one was sent. */
  private isInterleaved(write: Acknowledged): boolean {
    const first = this.log.find(({ connection }) => connection === write.connection);
    const other = this.log.findLast(({ host, atMs }) => host !== write.host && atMs < write.sentMs);
    return first !== undefined && other !== undefined && other.sentMs > first.atMs;
  }

  private check(server: Server, block: number, content: Buffer): void {
    const tags = this.tags[block] ?? [];
    if (tags.some((tag) => content.equals(contentOf(tag)))) return;
    const found = content.readUInt32LE(0);
    this.complaints.push(
      `${server.name} has write ${found} in block ${block}, not ${tags.join(' or ')}`,
    );
  }
}

/** @throws if the host is off, or does not have the device */
function open({ socket }: Server): Promise<RawClient> {
  return RawClient.open({ kind: 'unix', path: socket }, 'data');
}

function placeOf(block: number): { cookie: number; offset: number; length: number } {
  return { cookie: 1, offset: block * BLOCK_BYTES, length: BLOCK_BYTES };
}

function contentOf(tag: number): Buffer {
  const word = Buffer.alloc(4);
  word.writeUInt32LE(tag);
  return Buffer.alloc(BLOCK_BYTES, word);
}
