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
import { readVolatileJson, writeVolatileJson } from '../os/volatile-json.ts';
import { describeError } from '../os/system-error.ts';
import { FENCE_GRACE_MS, markUnfencedUntil } from './fence.ts';
import { readOrphanStates, type OrphanState } from './socket-trace.ts';

const POLL_MS = 100;

/** Made when it is needed: threads of the data plane have this file too, and start sooner without zod. */
function createLedgerSchema() {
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

export type LedgerEntry = z.infer<ReturnType<typeof createLedgerSchema>>['connections'][number];

let ledger: ConnectionLedger | null = null;

/**
 * What the last daemon has left behind there counts as not fenced from now on. Without a call `enter` does nothing:
 * `dmio serve` keeps no file.
 */
export function openConnectionLedger(dir: string, log: Log): void {
  ledger = new ConnectionLedger(join(dir, 'connections.json'), log);
  ledger.load();
}

/** Before the first request is sent on it. Returns what strikes it out: to be called when all of them have ended. */
export function recordConnection(connection: LedgerEntry): () => void {
  return ledger?.recordConnection(connection) ?? ((): void => undefined);
}

/** The last daemon had connections to the export, whatever has become of them. */
export function wasUsedByPreviousDaemon(keys: readonly string[]): boolean {
  return ledger?.wasUsedByPreviousDaemon(keys) ?? false;
}

/** Since when such connections are waited for, in performance.now()'s time; undefined: none is left. */
export function getFenceWaitStartMs(keys: readonly string[]): number | undefined {
  return ledger?.hasOrphans(keys) === true ? ledger.openedMs : undefined;
}

class ConnectionLedger {
  readonly openedMs = performance.now();
  private readonly path: string;
  private readonly log: Log;
  private readonly bootId = readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim();
  private readonly network = readlinkSync('/proc/self/ns/net');
  private readonly connections = new Set<LedgerEntry>();
  /** By which the exports are known where the last daemon had connections. */
  private readonly previousKeys = new Set<string>();
  /** Those of them that are not over. */
  private orphans: readonly OrphanedConnection[] = [];

  constructor(path: string, log: Log) {
    this.path = path;
    this.log = log;
  }

  load(): void {
    const stored = readVolatileJson(this.path, createLedgerSchema());
    if (stored === null) return;
    const isThisBoot = stored.bootId === this.bootId;
    const isObservable = isThisBoot && stored.network === this.network;
    // Of another boot: servers on unix sockets have gone with it, the others have been at work since then at least.
    const surviving = stored.connections.filter(
      ({ trace }) => isThisBoot || trace.table !== 'unix',
    );
    const elapsedMs = isThisBoot ? 0 : uptime() * 1000;
    for (const entry of surviving) {
      this.connections.add(entry);
      for (const key of entry.keys) this.previousKeys.add(key);
    }
    this.write();
    if (surviving.length === 0) return;
    const exports = [...new Set(surviving.map(({ keys }) => keys[0]))].join(' ');
    this.log.info(
      { exports },
      'waiting for connections of the previous daemon to these exports to close',
    );
    this.orphans = surviving.map(
      (entry) => new OrphanedConnection(entry, performance.now() - elapsedMs),
    );
    void this.watch(isObservable);
  }

  wasUsedByPreviousDaemon(keys: readonly string[]): boolean {
    return keys.some((key) => this.previousKeys.has(key));
  }

  hasOrphans(keys: readonly string[]): boolean {
    return this.orphans.some(({ connection }) => connection.keys.some((key) => keys.includes(key)));
  }

  recordConnection(connection: LedgerEntry): () => void {
    this.connections.add(connection);
    this.write();
    return () => this.remove([connection]);
  }

  private remove(finished: readonly LedgerEntry[]): void {
    const hasChanged = finished.filter((entry) => this.connections.delete(entry)).length > 0;
    if (hasChanged) this.write();
  }

  private async watch(isObservable: boolean): Promise<void> {
    while (this.orphans.length > 0) {
      const traces = this.orphans.map(({ connection }) => connection.trace);
      const states = isObservable ? readOrphanStates(traces) : [];
      const finished = this.orphans.filter((entry, i) =>
        entry.pollFenced(states[i] ?? 'out of sight'),
      );
      this.orphans = this.orphans.filter((entry) => !finished.includes(entry));
      this.remove(finished.map(({ connection }) => connection));
      await sleep(POLL_MS, undefined, { ref: false });
    }
  }

  /** A machine that has lost its power is not back before its servers are done. */
  private write(): void {
    const { path, bootId, network } = this;
    const connections = [...this.connections];
    try {
      const isEmpty = connections.length === 0;
      writeVolatileJson(path, isEmpty ? null : { format: 1, bootId, network, connections });
    } catch (error) {
      const why = describeError(error);
      this.log.warn(
        { path, why },
        'cannot save the list of remote connections; after a crash, the ' +
          'next daemon will not wait for them to close',
      );
    }
  }
}

/** A connection of a daemon that has ended: its export is not fenced before it is over. */
class OrphanedConnection {
  readonly connection: LedgerEntry;
  /** When it was last seen, or found. */
  private lastSeenMs: number;
  private closedMs = Infinity;
  private markFenced: () => void = () => undefined;

  constructor(connection: LedgerEntry, lastSeenMs: number) {
    this.connection = connection;
    this.lastSeenMs = lastSeenMs;
    void markUnfencedUntil(connection.keys, new Promise<void>((done) => (this.markFenced = done)));
  }

  /** The server has closed it, or has had as long as a request may take without our seeing it. */
  pollFenced(state: OrphanState): boolean {
    const nowMs = performance.now();
    if (state === 'under way') this.lastSeenMs = nowMs;
    this.closedMs = state === 'closed by the server' ? Math.min(this.closedMs, nowMs) : Infinity;
    const isClosed = nowMs - this.closedMs >= FENCE_GRACE_MS;
    const isTimedOut =
      state === 'out of sight' && nowMs - this.lastSeenMs >= this.connection.timeoutMs;
    if (isClosed || isTimedOut) this.markFenced();
    return isClosed || isTimedOut;
  }
}
