/**
 * The connection ledger: connections.json in the daemon's state directory, which lists the open
 * connections to writable remote legs.
 *
 * If the daemon is killed, a server may still execute writes that the daemon had sent, and these
 * could overwrite newer writes of the next daemon. The next daemon therefore reads the ledger and
 * treats each listed connection as an orphan. An orphan is fenced once none of its requests can
 * still take effect. Until then its export cannot be opened (fence.ts).
 *
 * The daemon watches the kernel's socket tables in /proc/net until the server has closed the orphan
 * (socket-trace.ts). If the connection is not visible there, the daemon waits for the leg's request
 * timeout instead.
 *
 * An export is identified by keys: strings made from its URI and from the server's actual address.
 * Two lists of keys mean the same export if they have any key in common.
 */
import { readlinkSync } from 'node:fs';
import { uptime } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import * as z from 'zod';

import type { Log } from '../../../core/base/ports.ts';
import { readBootId } from '../../host/os/boot-id.ts';
import { readVolatileJson, writeVolatileJson } from '../../host/os/state-reader.ts';
import { describeError } from '../../host/os/system-error.ts';
import { FENCE_GRACE_MS, markUnfencedUntil } from './fence.ts';
import { readOrphanStates, type OrphanState } from './socket-trace.ts';

const POLL_MS = 100;

/**
 * Builds the schema on demand, because the I/O threads also import this module and start faster
 * without loading zod.
 */
function createLedgerSchema() {
  const connection = z.strictObject({
    /** The strings that identify the export (see leg.ts). */
    keys: z.array(z.string()).readonly(),
    /** The leg's request timeout. A request that takes longer than this fails the leg. */
    timeoutMs: z.number().positive(),
    trace: z.strictObject({ table: z.enum(['unix', 'tcp', 'tcp6']), name: z.string() }),
  });
  return z.strictObject({
    format: z.literal(1),
    bootId: z.string(),
    /** The network namespace whose socket tables show the connections. */
    network: z.string(),
    connections: z.array(connection),
  });
}

/** One connection in the ledger. `trace` identifies its socket in the kernel's tables. */
export type LedgerEntry = z.infer<ReturnType<typeof createLedgerSchema>>['connections'][number];

/** Passes the ledger to the next daemon through the runtime directory, even if the state directory fails or hangs. */
export interface LedgerCache {
  readonly read: (path: string) => Buffer;
  /** The next daemon finds the content as soon as this call returns. Null deletes the file. */
  readonly save: (path: string, content: Buffer | null) => void;
}

let ledger: ConnectionLedger | null = null;

/**
 * Opens the ledger in the state directory `dir` and starts waiting for the connections that the
 * previous daemon left behind. If this function is never called, as in tools such as `dmio zero-superblock`,
 * `recordConnection` does nothing.
 * @throws ControlError with code `io` if the ledger cannot be read
 */
export function openConnectionLedger(dir: string, log: Log, cache?: LedgerCache): void {
  ledger = new ConnectionLedger(join(dir, 'connections.json'), log, cache);
  ledger.load();
}

/**
 * Adds a connection to the ledger and rewrites the file. A failure to write is only logged. Call
 * this before sending the first request. Returns a function that removes the entry, to be called
 * once no request on the connection can take effect anymore.
 */
export function recordConnection(connection: LedgerEntry): () => void {
  return ledger?.recordConnection(connection) ?? ((): void => undefined);
}

export function wasUsedByPreviousDaemon(keys: readonly string[]): boolean {
  return ledger?.wasUsedByPreviousDaemon(keys) ?? false;
}

/**
 * Returns the time (`performance.now()`) at which this daemon began to wait for the export's
 * orphaned connections, or undefined if the export has none left.
 */
export function getFenceWaitStartMs(keys: readonly string[]): number | undefined {
  return ledger?.hasOrphans(keys) === true ? ledger.openedMs : undefined;
}

class ConnectionLedger {
  readonly openedMs = performance.now();
  private readonly path: string;
  private readonly log: Log;
  private readonly cache: LedgerCache | undefined;
  private readonly bootId = readBootId();
  private readonly network = readlinkSync('/proc/self/ns/net');
  private readonly connections = new Set<LedgerEntry>();
  /** The keys of all exports to which the previous daemon left connections. */
  private readonly previousKeys = new Set<string>();
  /** The previous daemon's connections that are not fenced yet. */
  private orphans: readonly OrphanedConnection[] = [];

  constructor(path: string, log: Log, cache: LedgerCache | undefined) {
    this.cache = cache;
    this.path = path;
    this.log = log;
  }

  /**
   * Reads the previous daemon's ledger, rewrites the file, and starts watching the listed
   * connections. They stay in the file until they are fenced, in case this daemon is killed as
   * well.
   *
   * If the machine has rebooted, connections over Unix sockets are forgotten. For TCP connections,
   * the wait for the request timeout then counts from the boot.
   */
  load(): void {
    const remedy =
      'Wait until the servers of all remote legs have closed their old connections, and then delete the file';
    const file = { path: this.path, kind: 'connection ledger', remedy };
    const stored = readVolatileJson(file, createLedgerSchema(), this.cache?.read);
    if (stored === null) return;
    const isThisBoot = stored.bootId === this.bootId;
    const isObservable = isThisBoot && stored.network === this.network;
    // If this machine has rebooted, forget the connections over Unix sockets, because the reboot
    // also ended their servers. Keep the TCP connections, whose servers have had at least this
    // machine's uptime to finish their requests.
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
      'waiting for these remote exports to close the connections that the previous daemon left open',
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

  /**
   * Polls the orphans every 100 ms until all are fenced, and removes each fenced one from the file.
   * `isObservable` is false if the orphans belong to another boot or network namespace, so that
   * only the timeout can apply.
   */
  private async watch(isObservable: boolean): Promise<void> {
    while (this.orphans.length > 0) {
      const traces = this.orphans.map(({ connection }) => connection.trace);
      const states = isObservable ? readOrphanStates(traces) : [];
      const finished = this.orphans.filter((entry, i) =>
        entry.pollFenced(states[i] ?? 'unobservable'),
      );
      this.orphans = this.orphans.filter((entry) => !finished.includes(entry));
      this.remove(finished.map(({ connection }) => connection));
      await sleep(POLL_MS, undefined, { ref: false });
    }
  }

  /**
   * Rewrites the file, or removes it if there are no connections. A failure is only logged. The
   * file is not synced to disk, because the servers are assumed to finish their requests before
   * this machine is back from a power loss.
   */
  private write(): void {
    const { path, bootId, network } = this;
    const connections = [...this.connections];
    const content = connections.length === 0 ? null : { format: 1, bootId, network, connections };
    const bytes = content && Buffer.from(`${JSON.stringify(content)}\n`);
    try {
      if (this.cache === undefined) writeVolatileJson(path, content);
      else this.cache.save(path, bytes);
    } catch (error) {
      const why = describeError(error);
      this.log.warn(
        { path, why },
        'cannot save the list of remote connections; after a crash, the ' +
          'next daemon may not wait for them to close',
      );
    }
  }
}

/**
 * A connection of the previous daemon. Its export counts as unfenced until `pollFenced` returns
 * true.
 */
class OrphanedConnection {
  readonly connection: LedgerEntry;
  /**
   * The time at which the connection was last seen open. Initially the time at which the ledger was
   * loaded, or the boot time after a reboot.
   */
  private lastSeenMs: number;
  /** The time since which the connection has been seen as closed by the server, or Infinity. */
  private closedMs = Infinity;
  private markFenced: () => void = () => undefined;

  constructor(connection: LedgerEntry, lastSeenMs: number) {
    this.connection = connection;
    this.lastSeenMs = lastSeenMs;
    void markUnfencedUntil(connection.keys, new Promise<void>((done) => (this.markFenced = done)));
  }

  /**
   * Takes the connection's current state and returns true if the connection is now fenced. That is
   * the case half a second (`FENCE_GRACE_MS`) after the server closed it, or once it has been
   * unobservable for the leg's request timeout. The connection then also stops blocking its export.
   * A connection that stays visibly open never times out.
   */
  pollFenced(state: OrphanState): boolean {
    const nowMs = performance.now();
    if (state === 'open') this.lastSeenMs = nowMs;
    this.closedMs = state === 'closed by the server' ? Math.min(this.closedMs, nowMs) : Infinity;
    const isClosed = nowMs - this.closedMs >= FENCE_GRACE_MS;
    const isTimedOut =
      state === 'unobservable' && nowMs - this.lastSeenMs >= this.connection.timeoutMs;
    if (isClosed || isTimedOut) this.markFenced();
    return isClosed || isTimedOut;
  }
}
