/*
 * Decides when a RAID 1 mirror flushes its legs during a resync. The resync copies one region at a
 * time, normally without FUA.
 *
 * Without regular flushes, the page cache or the disk's cache would absorb a large amount of copied
 * data. The next client FLUSH, FUA write or bitmap write would then stall until the disk had
 * written all of it. Unflushed regions also have to be copied again after a crash or a lost
 * connection.
 *
 * A flush starts when the copied data reaches a limit, or after 2 seconds. Copying continues during
 * the flush, and waits only if the limit is reached again. The limit adapts to the measured
 * duration of the flushes.
 *
 * A disk accepts no writes during a flush, so frequent flushes leave the source idle. While no client is
 * active, the limit therefore grows faster and further. The first client to return may wait for one long flush.
 *
 * If clients write much more often than the resync does, the limit is ignored and a flush happens
 * only every 30 seconds. The reason is that each flush also forces out the clients' scattered
 * blocks, which can take a disk ten times as long as writing them later in order. This does
 * not apply once a resyncing leg has timed out, because it keeps only flushed copies if that recurs.
 */

import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';

/** The age of the oldest unflushed copy at which a flush is due, even below the byte limit. */
const MAX_INTERVAL_MS = 2000;
/**
 * Replaces MAX_INTERVAL_MS while clients write heavily. After this time, the page cache writes
 * dirty data back anyway.
 */
const MAX_BUSY_INTERVAL_MS = 30_000;
/** Clients count as writing heavily above this number of unflushed writes per copied region. */
const BUSY_WRITES_PER_REGION = 16;
const MIN_LIMIT_BYTES = 2 ** 21;

interface FlushBudget {
  /** The target for the time that unflushed resync data adds to a client's FLUSH or FUA write. */
  readonly targetMs: number;
  readonly maxLimitBytes: number;
  /** The limit grows gradually, because a disk can become much slower at once when its own cache is full. */
  readonly growthFactor: number;
}

const CAREFUL_BUDGET: FlushBudget = { targetMs: 150, maxLimitBytes: 2 ** 26, growthFactor: 1.25 };
const IDLE_BUDGET: FlushBudget = { targetMs: 1000, maxLimitBytes: 2 ** 28, growthFactor: 2 };

/** Limits the amount of data that the resync has written but not flushed. */
export class ResyncFlusher {
  private readonly mirror: RepairContext;
  private unflushedBytes = 0;
  private unflushedRegions = 0;
  /** The time of the first copy since the last flush was submitted, or -1 if there was none. */
  private firstCopyMs = -1;
  private limitBytes = MIN_LIMIT_BYTES;
  /** The shortest flush so far, as an estimate of the fixed cost of a flush. */
  private minFlushMs = Infinity;
  private flushing = false;

  constructor(mirror: RepairContext) {
    this.mirror = mirror;
  }

  /** True if the resync must not start more copies until the flush in flight has completed. */
  get mustWait(): boolean {
    return this.flushing && this.isAtLimit;
  }

  private get isAtLimit(): boolean {
    return this.unflushedBytes >= Math.min(this.limitBytes, this.budget.maxLimitBytes);
  }

  private get budget(): FlushBudget {
    const { throttle, regionStates } = this.mirror;
    const hasClients = throttle.areClientsActive || regionStates.unflushedWrites > 0;
    return hasClients || this.hasTimedOut ? CAREFUL_BUDGET : IDLE_BUDGET;
  }

  private get hasTimedOut(): boolean {
    return this.mirror.legs.some(
      ({ state, health }) => state === 'resyncing' && health.errors.timeout > 0,
    );
  }

  /**
   * Returns to the smallest limit, because a leg has returned or lost its cache. A leg that keeps failing
   * before the limit is reached would otherwise lose all the progress of each attempt (invariant I21).
   */
  resetLimit(): void {
    this.limitBytes = MIN_LIMIT_BYTES;
  }

  onRegionCopied(unflushedBytes: number): void {
    this.unflushedBytes += unflushedBytes;
    this.unflushedRegions += 1;
    if (this.firstCopyMs < 0) this.firstCopyMs = this.mirror.clock.nowMs();
  }

  /**
   * If a flush is due and none is in flight, starts a flush of all legs and returns true. `done` is
   * then called once, with the legs that failed the flush but are still resyncing. Otherwise
   * returns false and never calls `done`.
   */
  flushIfDue(done: (failed: readonly Leg[]) => void): boolean {
    const sentMs = this.mirror.clock.nowMs();
    if (this.flushing || !this.isDue(sentMs)) return false;
    const { unflushedBytes } = this;
    this.unflushedBytes = 0;
    this.unflushedRegions = 0;
    this.firstCopyMs = -1;
    this.flushing = true;
    const flushErrorsBefore = new Map(
      this.mirror.legs.map((leg) => [leg, leg.health.errors.flush]),
    );
    this.mirror.flush(() => {
      this.flushing = false;
      this.adjustLimit(unflushedBytes, this.mirror.clock.nowMs() - sentMs);
      const hasFailed = (leg: Leg): boolean =>
        leg.health.errors.flush > (flushErrorsBefore.get(leg) ?? 0);
      const { legs } = this.mirror;
      done(legs.filter((leg) => leg.state === 'resyncing' && hasFailed(leg)));
    });
    return true;
  }

  private isDue(nowMs: number): boolean {
    const ageMs = this.firstCopyMs < 0 ? 0 : nowMs - this.firstCopyMs;
    const areClientsBusy =
      this.mirror.regionStates.unflushedWrites > BUSY_WRITES_PER_REGION * this.unflushedRegions;
    if (areClientsBusy && !this.hasTimedOut) return ageMs >= MAX_BUSY_INTERVAL_MS;
    return ageMs >= MAX_INTERVAL_MS || this.isAtLimit;
  }

  private adjustLimit(bytes: number, durationMs: number): void {
    const { targetMs, maxLimitBytes, growthFactor } = this.budget;
    this.limitBytes = Math.min(this.limitBytes, maxLimitBytes);
    this.minFlushMs = Math.min(this.minFlushMs, durationMs);
    const extraMs = durationMs - this.minFlushMs;
    if (extraMs > targetMs) {
      const scaledBytes = Math.min(this.limitBytes, (bytes * targetMs) / extraMs);
      this.limitBytes = Math.max(MIN_LIMIT_BYTES, scaledBytes);
    } else if (extraMs < targetMs / 2 && bytes >= this.limitBytes) {
      this.limitBytes = Math.min(maxLimitBytes, this.limitBytes * growthFactor);
    }
  }
}
