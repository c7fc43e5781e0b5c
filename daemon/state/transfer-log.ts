/*
 * Remembers the outcome of each recurring transfer (a backup or a replication) of a device, so that
 * a transfer that has stopped running becomes overdue. The transfers of a device are stored in
 * transfers/NAME.json in the state directory, until the device is removed.
 *
 * A device that arrives from another host without a forwarder here has no such file. The bookmark of its
 * last backup then stands in, so that the backups cannot stop unnoticed at that point either.
 */

import { randomUUID } from 'node:crypto';
import * as z from 'zod';
import { ControlError, escapeControlChars } from '../../core/control/error.ts';
import type { CommandArgs } from '../../core/control/commands.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import {
  DEFAULT_MAX_AGE_SECONDS,
  describeTransfer,
  MAX_SOURCE_HOSTS,
  TRANSFER_KINDS,
  type TransferEventData,
  type TransferStatus,
} from '../../core/control/transfers.ts';
import { describeError } from '../host/os/system-error.ts';
import type { StateCache } from './cache.ts';
import { DeviceFiles } from './device-files.ts';

/** Beyond this many transfers of one device, the one that ran least recently is forgotten. */
const MAX_ENTRIES = 64;
const INTERRUPTED = 'the run was interrupted';
const DAMAGED = { error: 'the newest image is damaged', errorCode: 'bad-image' } as const;

export const jobDetailsShape = {
  command: z.string().transform(escapeControlChars).optional(),
  errorCode: z.string().optional(),
};

export const entriesSchema = z.array(
  z.object({
    kind: z.enum(TRANSFER_KINDS),
    peer: z.string().nullable(),
    firstAttemptMs: z.number(),
    dataTimeMs: z.number().nullable(),
    maxAgeSeconds: z.number().nullable(),
    error: z.string().nullable(),
    ...jobDetailsShape,
    /** True if `command` stems from a scheduled run, so that a manual run must not replace it. */
    isScheduled: z.boolean().optional(),
    mountPoint: z.string().optional(),
    sourceHosts: z
      .array(z.string().regex(/^[\w.:-]+$/))
      .max(MAX_SOURCE_HOSTS)
      .optional(),
    /** Identifies a run that has started, until it reports its result. */
    runId: z.string().optional(),
  }),
);
type Entry = Readonly<z.infer<typeof entriesSchema>[number]>;
type Listing = Extract<CommandArgs<'transfer-report'>['outcome'], { code: 'listed' }>;

/** The recurring transfers of all devices. */
export class TransferLog extends DeviceFiles<readonly Entry[]> {
  private readonly onFailure: (device: string, event: TransferEventData) => void;
  /** The runs that have no result yet, and whose control connection is still open. */
  private readonly liveRuns = new Set<string>();

  constructor(dir: string, onFailure: TransferLog['onFailure'], cache: StateCache) {
    super(dir, 'transfer log', entriesSchema, cache);
    this.onFailure = onFailure;
  }

  /** Returns the transfers of a device. An unreadable file appears as one failed backup. */
  getStatus({ name, snapshots }: DeviceStatus): TransferStatus[] {
    const timeMs = snapshots?.newestBackupTimeMs ?? null;
    const inherited =
      timeMs === null ? [] : [{ ...createEntry('backup', null), dataTimeMs: timeMs }];
    let entries: readonly Entry[];
    try {
      entries = this.load(name) ?? inherited;
    } catch (error) {
      entries = [{ ...createEntry('backup', null), error: describeError(error) }];
    }
    return entries.map(({ firstAttemptMs, runId, isScheduled: _, ...entry }) => {
      const error = this.getError({ ...entry, runId });
      // A time in the future stems from a wrong clock, and must not postpone the alert.
      const ageMs = Math.abs(Date.now() - (entry.dataTimeMs ?? firstAttemptMs));
      const overdue = ageMs > (entry.maxAgeSeconds ?? Infinity) * 1000;
      const running = this.liveRuns.has(runId ?? '') && ({ isRunning: true } as const);
      return { ...entry, error, ageSeconds: Math.floor(ageMs / 1000), overdue, ...running };
    });
  }

  /**
   * Records a report. A manual transfer that fails before it has ever started, as with a mistyped
   * directory, raises an event but is not remembered. A run that cannot start while the previous one is
   * still working has not failed. If that lasts, the transfer becomes overdue.
   * Repeated failures raise only one event.
   * @param connection is aborted when the control connection that has sent the report ends
   * @throws ControlError with code `bad-argument` if there is nothing to forget, or `io`
   */
  async record(
    status: DeviceStatus,
    report: CommandArgs<'transfer-report'>,
    connection: AbortSignal,
  ): Promise<void> {
    const {
      name,
      kind,
      peer,
      outcome,
      maxAgeSeconds,
      sourceHosts,
      command,
      isScheduled = false,
    } = report;
    const entries = this.load(name) ?? [];
    const known = entries.find((entry) => entry.kind === kind && entry.peer === peer);
    const others = entries.filter((entry) => entry !== known);
    const error = known === undefined ? null : this.getError(known);
    const raise = (message: string): void => {
      const event = { kind: 'transfer-failed', leg: null, transfer: kind, peer } as const;
      if (error === null) this.onFailure(name, { ...event, error: message });
    };
    if (outcome.code === 'listed') return this.recordListing(name, peer, outcome);
    const isRunning = this.liveRuns.has(known?.runId ?? '');
    if (outcome.code === 'failed' && isRunning && outcome.hasStarted !== true) return;
    if (report.isFallback === true && error !== null) return;
    if (known?.runId !== undefined) this.liveRuns.delete(known.runId);
    if (outcome.code === 'forgotten') {
      const isListed = (listed: TransferStatus): boolean =>
        listed.kind === kind && (listed.peer ?? peer) === peer;
      if (this.getStatus(status).some(isListed)) return this.commit(name, others);
      const list = `To list the transfers, run: dmio status ${shellQuote(name)}`;
      throw new ControlError('bad-argument', `${name} has no ${describeTransfer(report)}. ${list}`);
    }
    if (outcome.code === 'failed') {
      raise(outcome.error);
      if (known === undefined && !isScheduled) return;
    }
    const entry = {
      ...(known ?? createEntry(kind, peer)),
      error,
      errorCode: outcome.code === 'failed' ? outcome.errorCode : undefined,
      ...(command !== undefined &&
        (isScheduled || known?.isScheduled !== true) && {
          command: escapeControlChars(command),
          isScheduled,
        }),
      runId: outcome.code === 'started' ? this.watchRun(connection, raise) : undefined,
      ...(maxAgeSeconds !== undefined && { maxAgeSeconds }),
      ...(sourceHosts && { sourceHosts: sourceHosts.length > 0 ? sourceHosts : undefined }),
      ...(outcome.code === 'succeeded' && {
        dataTimeMs: outcome.dataTimeMs,
        mountPoint: outcome.mountPoint,
        error: null,
      }),
      ...(outcome.code === 'failed' && { error: escapeControlChars(outcome.error) }),
    };
    await this.save(name, [...others, entry].slice(-MAX_ENTRIES));
  }

  /** Records which image is the newest usable one in the backup directory `peer`. */
  async recordListing(name: string, peer: string, listing: Listing): Promise<void> {
    const entries = this.load(name) ?? [];
    const known = entries.find((entry) => entry.kind === 'backup' && entry.peer === peer);
    if (known === undefined) return;
    const revised = applyListing(known, listing);
    if (revised === known) return;
    if (revised.errorCode === DAMAGED.errorCode && this.getError(known) === null)
      this.onFailure(name, {
        kind: 'transfer-failed',
        leg: null,
        transfer: 'backup',
        peer,
        error: DAMAGED.error,
      });
    await this.save(
      name,
      entries.map((entry) => (entry === known ? revised : entry)),
    );
  }

  /** Returns the ID for a new run, which is live until it has a result or its connection ends. */
  private watchRun(connection: AbortSignal, raise: (message: string) => void): string {
    const runId = randomUUID();
    if (!connection.aborted) this.liveRuns.add(runId);
    connection.addEventListener('abort', () => {
      if (this.liveRuns.delete(runId)) raise(INTERRUPTED);
    });
    return runId;
  }

  /** A run without a result has failed if its process or the daemon has ended since the start. */
  private getError({ runId, error }: Pick<Entry, 'runId' | 'error'>): string | null {
    return runId === undefined || this.liveRuns.has(runId) ? error : INTERRUPTED;
  }
}

/**
 * Returns the entry with the time of the newest usable image. Without a loss, the time only advances, because the
 * directory may be on the older one of two rotating disks.
 */
function applyListing(entry: Entry, { dataTimeMs, loss }: Listing): Entry {
  const gainMs = (dataTimeMs ?? 0) - (entry.dataTimeMs ?? 0);
  if (gainMs === 0 || (gainMs < 0 && loss === null)) return entry;
  if (gainMs < 0) return { ...entry, dataTimeMs, ...(loss === 'damaged' && DAMAGED) };
  const isRepaired = entry.errorCode === DAMAGED.errorCode;
  return { ...entry, dataTimeMs, ...(isRepaired && { error: null, errorCode: undefined }) };
}

function createEntry(kind: Entry['kind'], peer: string | null): Entry {
  const maxAgeSeconds = DEFAULT_MAX_AGE_SECONDS;
  return { kind, peer, firstAttemptMs: Date.now(), dataTimeMs: null, maxAgeSeconds, error: null };
}
