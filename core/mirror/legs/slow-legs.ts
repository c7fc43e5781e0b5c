/*
 * Detects slow legs of a RAID 1 mirror and limits their effect on clients.
 *
 * A timer compares the average latencies of the legs while I/O is in flight. The monitor reacts in
 * four ways:
 *
 * - Avoidance: a leg whose reads are much slower than those of the fastest leg gets `isSlow`,
 *   and the read policy then prefers other legs. Probe reads detect when the leg has recovered. If
 *   all legs are equally slow, none is avoided.
 * - Hedging: a client read that has waited much longer than another leg would need is abandoned,
 *   and the submitter retries it with a new buffer. The old buffer stays reserved until the slow
 *   leg responds (core/block/buffer-ref.ts), and the late result is ignored.
 * - Reporting: a leg that stays slow causes a `leg-slow` event.
 * - Ejection: writes have to wait for every leg, so the `--slow-leg` option lets the monitor mark a
 *   persistently slow leg as failed. This happens only while all other legs are healthy, so at most
 *   one leg is ejected for being slow.
 */

import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import type { Leg } from './leg.ts';
import { holdsLastCopy } from './last-copy.ts';
import { abandonLegBios } from './timeout.ts';
import type { LegMonitorContext } from '../state.ts';

/**
 * The check interval while clients are reading. Writes cannot be redirected, so a longer interval
 * suffices for them.
 */
const READ_CHECK_INTERVAL_MS = 10;
const WRITE_CHECK_INTERVAL_MS = 100;
/**
 * A leg is slow if its latency exceeds that of the fastest leg both by this factor and by a minimum
 * gap.
 */
const SLOW_FACTOR = 4;
const MIN_READ_GAP_MS = 0.25;
/**
 * The minimum gap for write latencies, which caches make uneven. Reporting and ejection require
 * this gap for reads too, because a few slow reads on a lightly loaded mirror mean little.
 */
const MIN_REPORTED_GAP_MS = 5;
/** A read is never hedged before it has waited this long. */
const HEDGE_DELAY_MS = 20;
/**
 * The hedge budget is the number of reads that may still be hedged. It grows by one for this many
 * completed reads, up to MAX_HEDGE_BUDGET.
 */
const READS_PER_HEDGE = 32;
const MAX_HEDGE_BUDGET = 256;
/** How often a leg is probed if it receives no client reads or has been ejected for being slow. */
const PROBE_INTERVAL_MS = 1000;
/** The number of consecutive fast probes after which a leg no longer counts as slow. */
const FAST_PROBES_TO_RECOVER = 3;
/** How long a leg must be slow before it is reported. */
const REPORT_DELAY_MS = 10_000;

const LATENCY_KEYS = ['readMs', 'writeMs'] as const;

/** The history of a leg that is currently slow. */
interface SlowLegState {
  readonly sinceMs: number;
  /** The number of consecutive fast probes. */
  fastProbes: number;
  isReported: boolean;
  /** How long the leg has continuously exceeded the factor of the `--slow-leg` rule. */
  tooSlowMs: number;
  /** True if the leg was ejected for being slow and has not recovered yet. */
  readonly isEjected: boolean;
}

/** A leg's latency as a rounded multiple of the latency of the fastest leg. */
interface Slowdown {
  readonly factor: number;
  readonly fastestLeg: Leg;
}

/**
 * Monitors the leg latencies of one mirror. Without `settings.slowLeg`, slow legs are never ejected. If
 * `isEnabled` is false, the monitor does nothing at all.
 */
export class SlowLegMonitor {
  private readonly mirror: LegMonitorContext;
  private readonly isEnabled: boolean;
  private timer: Timer | null = null;
  /** True if the pending check is too far away to hedge a new read in time. */
  private isOnLongInterval = false;
  /** The time of the current or most recent check. */
  private nowMs = 0;
  /** The time between the last two checks. */
  private elapsedMs = 0;
  private readonly slowStates = new WeakMap<Leg, SlowLegState>();
  private readonly lastProbeMs = new WeakMap<Leg, number>();
  private readonly probing = new WeakSet<Leg>();
  /** The sector of a recent client read, which probes read as well. */
  private probeSector = 0;
  private hasReads = false;
  private hasOverdueRead = false;
  private lastReadCount = 0;
  private hedgeBudget = MAX_HEDGE_BUDGET;

  constructor(mirror: LegMonitorContext, isEnabled: boolean) {
    this.mirror = mirror;
    this.isEnabled = isEnabled;
  }

  /**
   * Schedules a check when a bio is submitted, unless one is already due soon enough, the monitor
   * is disabled, or the mirror has only one leg.
   */
  onSubmit(isRead: boolean): void {
    if (this.timer !== null && !(this.isOnLongInterval && isRead)) return;
    if (this.isEnabled && this.mirror.legs.length > 1)
      this.scheduleCheck(isRead ? READ_CHECK_INTERVAL_MS : WRITE_CHECK_INTERVAL_MS);
  }

  stop(): void {
    this.timer?.cancel();
    this.timer = null;
  }

  /**
   * Returns true if the leg is measurably slow, or was ejected for being slow and has not
   * recovered.
   */
  isSlow(leg: Leg): boolean {
    return this.isEjected(leg) || this.measureSlowdown(leg) !== null;
  }

  /**
   * Returns the current slowdown of a leg that has been reported as slow, and the clock time at
   * which it began. Otherwise returns null.
   */
  getReportedSlowdown(leg: Leg): (Slowdown & { readonly sinceMs: number }) | null {
    const slowState = this.slowStates.get(leg);
    const slowdown = this.measureSlowdown(leg);
    return slowState?.isReported !== true || slowdown === null
      ? null
      : { ...slowdown, sinceMs: slowState.sinceMs };
  }

  /**
   * Returns true if the leg was ejected for being slow, and has not since recovered, been re-added
   * or lost its device.
   */
  private isEjected(leg: Leg): boolean {
    return this.slowStates.get(leg)?.isEjected === true && !leg.isActive && leg.device !== null;
  }

  /**
   * Returns the larger of the read and write slowdowns of a leg that is being tracked as slow.
   * Returns null for other legs, for ejected legs, and if the difference is too small to report.
   */
  private measureSlowdown(leg: Leg): Slowdown | null {
    if (this.slowStates.get(leg)?.isEjected !== false) return null;
    let worst: Slowdown | null = null;
    for (const latencyKey of LATENCY_KEYS) {
      const fastestLeg = this.findFastestLeg(latencyKey);
      if (fastestLeg === null) continue;
      const [legMs, fastestMs] = [leg.latency[latencyKey], fastestLeg.latency[latencyKey]];
      if (legMs - fastestMs < MIN_REPORTED_GAP_MS) continue;
      const factor = Math.round(legMs / fastestMs);
      if (worst === null || factor > worst.factor) worst = { factor, fastestLeg };
    }
    // Report no slowdown if the factor is below 2, because the leg may be fast again although the
    // probes have not confirmed that yet.
    return worst === null || worst.factor < 2 ? null : worst;
  }

  private scheduleCheck(durationMs: number): void {
    this.timer?.cancel();
    this.isOnLongInterval = durationMs > READ_CHECK_INTERVAL_MS;
    this.timer = this.mirror.clock.after(durationMs, this.check);
  }

  /**
   * The timer callback: hedges overdue reads, classifies the legs, sends probes and schedules the
   * next check.
   */
  private readonly check = (): void => {
    this.timer = null;
    const { ioClient, clock, legs } = this.mirror;
    const nowMs = clock.nowMs();
    this.elapsedMs = nowMs - this.nowMs;
    this.nowMs = nowMs;
    this.hasReads = false;
    this.hasOverdueRead = false;
    for (const leg of legs) leg.latency.oldestWriteAgeMs = 0;
    ioClient.forEachInFlight(this.inspectBio);
    if (this.hasOverdueRead) this.hedgeOverdueReads();
    this.compareLatencies();
    const hasRecentRead = legs.some(
      ({ latency }) => this.nowMs - latency.lastClientReadMs < PROBE_INTERVAL_MS,
    );
    for (const leg of legs) {
      const isReadCandidate = (this.hasReads || hasRecentRead) && isReadable(leg);
      if (isReadCandidate || this.isEjected(leg)) this.probeIfDue(leg);
    }
    if (ioClient.biosInFlight > 0) this.onSubmit(this.hasReads || hasRecentRead);
    else if (legs.some((leg) => this.isEjected(leg))) this.scheduleCheck(PROBE_INTERVAL_MS);
  };

  /**
   * Collects the facts that `check` needs about one bio in flight.
   */
  private readonly inspectBio = (bio: InFlightBio): void => {
    const { request } = bio;
    if (request?.op === REQ_OP.WRITE) this.inspectWrite(bio);
    if (request === null || request.op !== REQ_OP.READ || request.bufferRef === null) return;
    this.hasReads = true;
    const [region] = request.regions;
    const leg = region === undefined ? null : this.mirror.findLegByDevice(region.device);
    if (region !== undefined && leg !== null) this.probeSector = region.sector - leg.startSector;
    if (this.nowMs - bio.submittedMs >= HEDGE_DELAY_MS) this.hasOverdueRead = true;
  };

  /**
   * Records the age of a write in flight. A stalled leg completes nothing and so produces no
   * latency samples, which is why the age of a long-running write counts as its latency.
   */
  private inspectWrite({ request, tag, submittedMs }: InFlightBio): void {
    const device = request?.regions[tag]?.device;
    const leg = device === undefined ? null : this.mirror.findLegByDevice(device);
    if (leg === null) return;
    leg.latency.oldestWriteAgeMs = Math.max(leg.latency.oldestWriteAgeMs, this.nowMs - submittedMs);
    if (leg.latency.oldestWriteAgeMs >= PROBE_INTERVAL_MS)
      leg.latency.writeMs = Math.max(leg.latency.writeMs, leg.latency.oldestWriteAgeMs);
  }

  /**
   * Refills the hedge budget, and ends each read that `tryHedge` selects with the error ETIMEDOUT.
   */
  private hedgeOverdueReads(): void {
    const { ioClient, legs } = this.mirror;
    const readCount = legs.reduce(
      (sum, { stats }) => sum + (stats.ops[REQ_OP.READ]?.latency.total ?? 0),
      0,
    );
    this.hedgeBudget = Math.min(
      MAX_HEDGE_BUDGET,
      this.hedgeBudget + (readCount - this.lastReadCount) / READS_PER_HEDGE,
    );
    this.lastReadCount = readCount;
    ioClient.abandonMatching((bio) => this.tryHedge(bio), ERRNO.ETIMEDOUT);
  }

  /**
   * Returns true if the bio is a client read that another leg would have completed long ago, and
   * the budget allows a retry. In that case the method uses up one unit of the budget, marks the
   * bio's leg as slow and clears that mark on the other leg, so that the retry goes there. The
   * abandoned read stays counted as in flight on the slow leg.
   */
  private tryHedge({ request, tag, submittedMs }: InFlightBio): boolean {
    if (request === null || request.op !== REQ_OP.READ || request.bufferRef === null) return false;
    const waitedMs = this.nowMs - submittedMs;
    const region = request.regions[tag];
    if (waitedMs < HEDGE_DELAY_MS || this.hedgeBudget < 1 || region === undefined) return false;
    const leg = this.mirror.findLegByDevice(region.device);
    if (leg?.state !== 'in-sync') return false;
    const sector = region.sector - leg.startSector;
    const first = this.mirror.sectorToRegion(sector);
    const last = this.mirror.sectorToRegion(sector + region.count - 1);
    const isBetter = (other: Leg): boolean =>
      other !== leg &&
      isReadable(other) &&
      // Accept a slow leg if it has no requests outstanding, because such a leg is still better
      // than the stalled one.
      (!other.latency.isSlow || other.inFlight === 0) &&
      other.health.pendingFlushErrors === 0 &&
      SLOW_FACTOR * other.latency.readMs < waitedMs &&
      other.canRead(first, last);
    const better = this.mirror.legs.find(isBetter);
    if (better === undefined) return false;
    better.latency.isSlow = false;
    this.hedgeBudget -= 1;
    leg.latency.isSlow = true;
    leg.latency.readMs = Math.max(leg.latency.readMs, waitedMs);
    // Count the abandoned read as in flight, so that the leg stays busy until the device responds.
    leg.beginIo();
    return true;
  }

  /**
   * Returns the leg with the lowest measured latency among those that `isReadable` accepts, or
   * null.
   */
  private findFastestLeg(latencyKey: 'readMs' | 'writeMs'): Leg | null {
    let best: Leg | null = null;
    for (const leg of this.mirror.legs) {
      if (!isReadable(leg) || leg.latency[latencyKey] === 0) continue;
      if (best === null || leg.latency[latencyKey] < best.latency[latencyKey]) best = leg;
    }
    return best;
  }

  /**
   * Compares each leg with the fastest one, and starts, continues or ends its tracking as a slow
   * leg.
   */
  private compareLatencies(): void {
    const fastestReadMs = this.findFastestLeg('readMs')?.latency.readMs ?? 0;
    const fastestWriteMs = this.findFastestLeg('writeMs')?.latency.writeMs ?? 0;
    for (const leg of this.mirror.legs) {
      if (this.isEjected(leg)) continue;
      if (isReadable(leg) && isSlower(leg.latency.readMs, fastestReadMs, MIN_READ_GAP_MS))
        leg.latency.isSlow = true;
      const isSlow =
        leg.latency.isSlow || isSlower(leg.latency.writeMs, fastestWriteMs, MIN_REPORTED_GAP_MS);
      if (isSlow && isReadable(leg)) this.handleSlowLeg(leg);
      else if (this.slowStates.has(leg)) this.clearSlow(leg);
    }
  }

  /**
   * Tracks how long a leg has been slow. Ejects the leg once it has exceeded the slowdown factor of
   * `--slow-leg` for the configured time. If a write has then been stalled for PROBE_INTERVAL_MS,
   * the mirror also stops waiting for the leg's bios. A slow leg that is not ejected causes one
   * `leg-slow` event, after REPORT_DELAY_MS.
   */
  private handleSlowLeg(leg: Leg): void {
    const slowState = this.slowStates.get(leg);
    if (slowState === undefined) {
      const sinceMs = this.nowMs;
      this.slowStates.set(leg, {
        sinceMs,
        fastProbes: 0,
        isReported: false,
        tooSlowMs: 0,
        isEjected: false,
      });
      return;
    }
    const measured = this.measureSlowdown(leg);
    if (measured === null) {
      slowState.tooSlowMs = 0;
      return;
    }
    const { factor, fastestLeg } = measured;
    // Cap the interval, because idle time between checks says nothing about the leg.
    const elapsedMs = Math.min(this.elapsedMs, PROBE_INTERVAL_MS);
    slowState.tooSlowMs =
      factor >= (this.mirror.settings.slowLeg?.times ?? Infinity)
        ? slowState.tooSlowMs + elapsedMs
        : 0;
    const slowdown = { factor, fasterLeg: fastestLeg.name };
    if (
      this.canEject(leg, slowState.tooSlowMs) &&
      this.mirror.ejectLeg(leg, { code: 'ejected-as-slow', ...slowdown })
    ) {
      this.slowStates.set(leg, { ...slowState, fastProbes: 0, isReported: false, isEjected: true });
      if (leg.latency.oldestWriteAgeMs >= PROBE_INTERVAL_MS)
        abandonLegBios(this.mirror, leg, 'the leg is too slow');
      return;
    }
    if (slowState.isReported || this.nowMs - slowState.sinceMs < REPORT_DELAY_MS) return;
    slowState.isReported = true;
    this.mirror.emit({ kind: 'leg-slow', leg: leg.name, ...slowdown });
  }

  /** Returns true if the `--slow-leg` rule is met and the mirror can safely do without the leg. */
  private canEject(leg: Leg, tooSlowMs: number): boolean {
    if (tooSlowMs < (this.mirror.settings.slowLeg?.ms ?? Infinity)) return false;
    // Never eject a leg that is shared with another host, because that would suspend client I/O
    // altogether (fencing.ts).
    if (leg.metadata.mayStartAlone) return false;
    const areOthersHealthy = this.mirror.legs.every(
      (other) =>
        other === leg || (other.reportedState === 'in-sync' && !other.health.isUnreachable),
    );
    return areOthersHealthy && !holdsLastCopy(this.mirror, leg);
  }

  /**
   * Stops tracking the leg as slow. Emits `leg-latency-recovered` if an active leg had been
   * reported.
   */
  private clearSlow(leg: Leg): void {
    const isReported = this.slowStates.get(leg)?.isReported === true;
    this.slowStates.delete(leg);
    leg.latency.isSlow = false;
    // Emit no recovery event for an inactive leg, because that leg has not recovered and its
    // failure has already been reported.
    if (isReported && leg.isActive)
      this.mirror.emit({ kind: 'leg-latency-recovered', leg: leg.name });
  }

  /**
   * Measures the leg with a probe read if it is slow or has had no recent client read. No client
   * waits for a probe. After a fast probe, an active slow leg is probed again at the next check, so
   * that it recovers quickly.
   */
  private probeIfDue(leg: Leg): void {
    if (this.probing.has(leg)) return;
    const isRecovering = (this.slowStates.get(leg)?.fastProbes ?? 0) > 0 && !this.isEjected(leg);
    const sinceMs = Math.max(
      this.lastProbeMs.get(leg) ?? -Infinity,
      leg.latency.isSlow ? -Infinity : leg.latency.lastClientReadMs,
    );
    if (!isRecovering && this.nowMs - sinceMs < PROBE_INTERVAL_MS) return;
    this.lastProbeMs.set(leg, this.nowMs);
    const sentMs = this.mirror.clock.nowMs();
    const { heartbeat, legErrors, blockSectors, clock } = this.mirror;
    const sector = this.isEjected(leg) ? 0 : this.probeSector;
    const isSent = heartbeat.probeRead(leg, sector, (errno) => {
      this.probing.delete(leg);
      if (errno === ERRNO.OK) this.evaluateProbe(leg, clock.nowMs() - sentMs);
      else if (leg.isActive) legErrors.handleReadError(leg, sector, blockSectors, errno);
      // An ejected leg that fails the probe is no longer merely slow, so drop its history.
      else this.slowStates.delete(leg);
    });
    if (isSent) this.probing.add(leg);
  }

  /**
   * Counts consecutive fast probes of a slow leg, and clears the slow mark after
   * FAST_PROBES_TO_RECOVER.
   */
  private evaluateProbe(leg: Leg, latencyMs: number): void {
    const slowState = this.slowStates.get(leg);
    if (slowState === undefined || !(leg.latency.isSlow || slowState.isEjected)) return;
    const best = this.findFastestLeg('readMs');
    const isFast =
      best === null || best === leg || !isSlower(latencyMs, best.latency.readMs, MIN_READ_GAP_MS);
    slowState.fastProbes = isFast ? slowState.fastProbes + 1 : 0;
    if (slowState.fastProbes < FAST_PROBES_TO_RECOVER) return;
    slowState.fastProbes = 0;
    if (slowState.isEjected) this.slowStates.delete(leg);
    leg.latency.isSlow = false;
    leg.latency.readMs = latencyMs;
  }
}

/**
 * Returns true if the leg is a normal candidate for client reads: in sync, present, reachable and
 * not write-mostly.
 */
function isReadable({ state, health, writeMostly, device }: Leg): boolean {
  return state === 'in-sync' && !health.isUnreachable && !writeMostly && device !== null;
}

/**
 * Returns true if `durationMs` exceeds `fastestMs` by both SLOW_FACTOR and `minGapMs`. A
 * `fastestMs` of 0 means that there is no measurement.
 */
function isSlower(durationMs: number, fastestMs: number, minGapMs: number): boolean {
  return fastestMs > 0 && durationMs > SLOW_FACTOR * fastestMs && durationMs > fastestMs + minGapMs;
}
