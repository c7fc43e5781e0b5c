/**
 * STATE/connections.json: the connections over which something may be under way at a server, for the daemon that comes
 * after one that was killed. Its exports count as not fenced until their servers have ended them.
 */
import { readFileSync, readlinkSync } from 'node:fs';
import { uptime } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import * as z from 'zod';

import type { Log } from '../../core/base/ports.ts';
import { readSmallFile, writeSmallFile } from '../os/volatile-json.ts';
import { reasonOf } from '../os/system-error.ts';
import { SETTLE_MS, unfencedUntil } from './fence.ts';
import { sightsOf, type Sight } from './socket-trace.ts';

const LOOK_MS = 100;

/** Made when it is needed: threads of the data plane have this file too, and start sooner without zod. */
function recordSchema() {
  const connection = z.strictObject({
    /** What the export is known by. */
    keys: z.array(z.string()).readonly(),
    /** A request that takes longer there puts its leg out. */
    timeoutMs: z.number().positive(),
    trace: z.strictObject({ table: z.enum(['unix', 'tcp', 'tcp6']), name: z.string() }),
  });
  return z.strictObject({
    format: z.literal(1),
    bootId: z.string(),
    /** Whose tables show them. */
    network: z.string(),
    connections: z.array(connection),
  });
}

export type Connection = z.infer<ReturnType<typeof recordSchema>>['connections'][number];

let ledger: Ledger | null = null;

/**
 * What the last daemon has left behind there counts as not fenced from now on. Without a call `enter` does nothing:
 * `dmio serve` keeps no file.
 */
export function openLedger(folder: string, log: Log): void {
  ledger = new Ledger(join(folder, 'connections.json'), log);
  ledger.recall();
}

/** Before the first request is sent on it. Returns what strikes it out: to be called when all of them have ended. */
export function enter(connection: Connection): () => void {
  return ledger?.enter(connection) ?? ((): void => undefined);
}

/** The last daemon had connections to the export, whatever has become of them. */
export function wasInUse(keys: readonly string[]): boolean {
  return ledger?.wasInUse(keys) ?? false;
}

/** Since when such connections are waited for, in performance.now()'s time; undefined: none is left. */
export function waitedSinceMs(keys: readonly string[]): number | undefined {
  return ledger?.isWaitedFor(keys) === true ? ledger.openedMs : undefined;
}

class Ledger {
  readonly openedMs = performance.now();
  private readonly path: string;
  private readonly log: Log;
  private readonly bootId = readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim();
  private readonly network = readlinkSync('/proc/self/ns/net');
  private readonly connections = new Set<Connection>();
  /** By which the exports are known where the last daemon had connections. */
  private readonly recalled = new Set<string>();
  /** Those of them that are not over. */
  private leftovers: readonly Leftover[] = [];

  constructor(path: string, log: Log) {
    this.path = path;
    this.log = log;
  }

  recall(): void {
    const found = readSmallFile(this.path, recordSchema());
    if (found === null) return;
    const isThisBoot = found.bootId === this.bootId;
    const isInSight = isThisBoot && found.network === this.network;
    // Of another boot: servers on unix sockets have gone with it, the others have been at work since then at least.
    const left = found.connections.filter(({ trace }) => isThisBoot || trace.table !== 'unix');
    const goneMs = isThisBoot ? 0 : uptime() * 1000;
    for (const one of left) {
      this.connections.add(one);
      for (const key of one.keys) this.recalled.add(key);
    }
    this.write();
    if (left.length === 0) return;
    const exports = [...new Set(left.map(({ keys }) => keys[0]))].join(' ');
    this.log.info(
      { exports },
      'waiting for connections of the previous daemon to these exports to close',
    );
    this.leftovers = left.map((one) => new Leftover(one, performance.now() - goneMs));
    void this.watch(isInSight);
  }

  wasInUse(keys: readonly string[]): boolean {
    return keys.some((key) => this.recalled.has(key));
  }

  isWaitedFor(keys: readonly string[]): boolean {
    return this.leftovers.some(({ connection }) =>
      connection.keys.some((key) => keys.includes(key)),
    );
  }

  enter(connection: Connection): () => void {
    this.connections.add(connection);
    this.write();
    return () => this.strike([connection]);
  }

  private strike(over: readonly Connection[]): void {
    const isNews = over.filter((one) => this.connections.delete(one)).length > 0;
    if (isNews) this.write();
  }

  private async watch(isInSight: boolean): Promise<void> {
    while (this.leftovers.length > 0) {
      const traces = this.leftovers.map(({ connection }) => connection.trace);
      const sights = isInSight ? sightsOf(traces) : [];
      const over = this.leftovers.filter((one, i) => one.isOver(sights[i] ?? 'out of sight'));
      this.leftovers = this.leftovers.filter((one) => !over.includes(one));
      this.strike(over.map(({ connection }) => connection));
      await sleep(LOOK_MS, undefined, { ref: false });
    }
  }

  /** A machine that has lost its power is not back before its servers are done. */
  private write(): void {
    const { path, bootId, network } = this;
    const connections = [...this.connections];
    try {
      const isEmpty = connections.length === 0;
      writeSmallFile(path, isEmpty ? null : { format: 1, bootId, network, connections });
    } catch (error) {
      const why = reasonOf(error);
      this.log.warn(
        { path, why },
        'cannot save the list of remote connections; after a crash, the ' +
          'next daemon will not wait for them to close',
      );
    }
  }
}

/** A connection of a daemon that has ended: its export is not fenced before it is over. */
class Leftover {
  readonly connection: Connection;
  /** When it was last seen, or found. */
  private seenMs: number;
  private closedMs = Infinity;
  private end: () => void = () => undefined;

  constructor(connection: Connection, seenMs: number) {
    this.connection = connection;
    this.seenMs = seenMs;
    void unfencedUntil(connection.keys, new Promise<void>((done) => (this.end = done)));
  }

  /** The server has closed it, or has had as long as a request may take without our seeing it. */
  isOver(sight: Sight): boolean {
    const nowMs = performance.now();
    if (sight === 'under way') this.seenMs = nowMs;
    this.closedMs = sight === 'closed by the server' ? Math.min(this.closedMs, nowMs) : Infinity;
    const isClosed = nowMs - this.closedMs >= SETTLE_MS;
    const isDone = sight === 'out of sight' && nowMs - this.seenMs >= this.connection.timeoutMs;
    if (isClosed || isDone) this.end();
    return isClosed || isDone;
  }
}
