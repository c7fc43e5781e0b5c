/*
 * Detects slow legs of a RAID 1 mirror and limits their effect on clients.
 *
 * A timer compares the legs while I/O is in flight, separately for each kind of operation that
 * clients wait for. Reads and plain writes are compared by their average latency. Flushes, FUA
 * writes and metadata writes have their own rule (sync-latency.ts). The monitor reacts in three ways:
 *
 * - Avoidance: a leg whose reads are much slower than those of the fastest leg gets `isSlow`,
 *   and the read policy then prefers other legs. Probe reads detect when the leg has recovered. If
 *   all legs are equally slow, none is avoided.
 * - Hedging: a client read that has waited much longer than another leg would need is abandoned,
 *   and the submitter retries it with a new buffer. The old buffer stays reserved until the slow
 *   leg responds (core/block/buffer-ref.ts), and the late result is ignored.
 * - Ejection: writes have to wait for every leg, so the `--slow-leg` option lets the monitor mark a
 *   persistently slow leg as failed. This happens only while all other legs are healthy, so at most
 *   one leg is ejected for being slow. The leg counts as recovered once probes of the operations
 *   that were slow are fast again (heartbeat.ts).
 *
 * None of this warns the operator. Warnings have a much stricter rule (slow-warnings.ts).
 */

import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { SlowOperation } from '../../base/reasons.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import { MIN_LATENCY_MS, type Leg } from './leg.ts';
import { SLOW_FACTOR } from './latency-history.ts';
import { EXPIRY_MS, isReadable, SlowLegWarnings } from './slow-warnings.ts';
import {
  classifySyncOperation,
  OPERATIONS,
  SYNC_ALLOWANCE_MS,
  SYNC_OPERATIONS,
  type SyncOperation,
} from './sync-latency.ts';
import { holdsLastCopy } from './last-copy.ts';
import { abandonLegBios } from './timeout.ts';
import type { LegMonitorContext } from '../state.ts';
import { isOnThisHost } from '../io/read-policy.ts';

/**
 * The check interval while clients are reading. Writes cannot be redirected, so a longer interval
 * suffices for them.
 */
const READ_CHECK_INTERVAL_MS = 10;
const WRITE_CHECK_INTERVAL_MS = 100;
/** A leg is slow if its latency exceeds that of the fastest leg by SLOW_FACTOR and by a minimum gap. */
const MIN_READ_GAP_MS = 0.25;
/**
 * The minimum gap for write latencies, which caches make uneven. The status and ejection require
 * this gap for reads too, because a few slow reads on a lightly loaded mirror mean little.
 */
const MIN_REPORTED_GAP_MS = 5;
/** A read is never hedged before it has waited this long. */
const HEDGE_DELAY_MS = 20;
/** Reads move to another host only above this latency, which a healthy leg can need for a large read. */
const LOCAL_READ_MS = 100;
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

/** An operation in flight has stalled after this time, plus any allowance for cached writes. */
const STALL_MS = 1000;

interface SlowLegState {
  fastProbes: number;
  /** How long the leg has continuously exceeded the factor of the `--slow-leg` rule. */
  tooSlowMs: number;
  /** The operations that were slow when the leg was ejected, or null if it has not been ejected. */
  readonly ejectedFor: readonly SlowOperation[] | null;
  /** True from the ejection until the earlier bios are abandoned, or have ended and probing begins. */
  hasEarlierBios: boolean;
}

/** A leg's latency as a rounded multiple of the latency of the fastest leg. */
interface Slowdown {
  readonly operation: SlowOperation;
  readonly factor: number;
  readonly fastestLeg: Leg;
}

/**
 * Monitors the leg latencies of one mirror. Without `settings.slowLeg`, slow legs are never ejected. If
 * `isEnabled` is false, the monitor does nothing at all.
 */
export class SlowLegMonitor {
  readonly warnings: SlowLegWarnings;
  private readonly mirror: LegMonitorContext;
  private readonly isEnabled: boolean;
  private timer: Timer | null = null;
  /** True if the pending check is too far away to hedge a new read in time. */
  private isOnLongInterval = false;
  private nowMs = 0;
  private elapsedMs = 0;
  private readonly slowStates = new WeakMap<Leg, SlowLegState>();
  private readonly lastProbeMs = new WeakMap<Leg, number>();
  private readonly probing = new WeakSet<Leg>();
  private readonly probeWaiters: {
    readonly leg: Leg;
    readonly done: (hasEnded: boolean) => void;
  }[] = [];
  /** The sector of a recent client read, which probes read as well. */
  private probeSector = 0;
  private hasReads = false;
  private hasOverdueRead = false;
  private lastReadCount = 0;
  private hedgeBudget = MAX_HEDGE_BUDGET;

  constructor(mirror: LegMonitorContext, isEnabled: boolean) {
    this.mirror = mirror;
    this.isEnabled = isEnabled;
    this.warnings = new SlowLegWarnings(mirror);
  }

  onSubmit(isRead: boolean): void {
    if (this.timer !== null && !(this.isOnLongInterval && isRead)) return;
    if (this.isEnabled && this.mirror.legs.length > 1)
      this.scheduleCheck(isRead ? READ_CHECK_INTERVAL_MS : WRITE_CHECK_INTERVAL_MS);
  }

  stop(): void {
    this.warnings.stop();
    this.timer?.cancel();
    this.timer = null;
    for (const { done } of this.probeWaiters.splice(0)) done(false);
  }

  /**
   * Calls `done`, possibly synchronously, once no further probe will write to the leg as an ejected
   * leg. `done` receives false if the mirror stops first.
   */
  whenProbesEnd(leg: Leg, done: (hasEnded: boolean) => void): void {
    if (this.isEjected(leg)) this.probeWaiters.push({ leg, done });
    else done(true);
  }

  /** Returns true if recent measurements show another leg to be much faster, which may be normal. */
  isSlow(leg: Leg): boolean {
    if (this.slowStates.get(leg)?.ejectedFor !== null) return this.isEjected(leg);
    const { history, hasStalledBio } = leg.latency;
    const sinceMs = this.mirror.clock.nowMs() - EXPIRY_MS;
    return this.listSlowdowns(leg).some(
      ({ operation }) => hasStalledBio || history[operation].isMeasuredSince(sinceMs),
    );
  }

  private get hasEjectionPolicy(): boolean {
    return this.mirror.settings.slowLeg !== undefined;
  }

  private isEjected(leg: Leg): boolean {
    const ejectedFor = this.slowStates.get(leg)?.ejectedFor ?? null;
    return (
      ejectedFor !== null && !leg.isActive && !leg.membership.failedByHand && leg.device !== null
    );
  }

  private listSlowdowns(leg: Leg): Slowdown[] {
    const slowdowns: Slowdown[] = [];
    for (const operation of OPERATIONS) {
      if (isSync(operation) && !this.isSyncSlow(leg, operation)) continue;
      const fastestLeg = this.findFastestLeg(operation);
      if (fastestLeg === null) continue;
      const legMs = getLatencyMs(leg, operation);
      const fastestMs = getLatencyMs(fastestLeg, operation);
      const factor = Math.round(legMs / fastestMs);
      // Report no slowdown if the factor is below 2, because the leg may be fast again although the
      // probes have not confirmed that yet.
      if (legMs - fastestMs >= MIN_REPORTED_GAP_MS && factor >= 2)
        slowdowns.push({ operation, factor, fastestLeg });
    }
    return slowdowns.sort((a, b) => b.factor - a.factor);
  }

  private isSyncSlow(leg: Leg, operation: SyncOperation): boolean {
    if (!leg.latency.sync.samples[operation].isLong) return false;
    return isSlower(getLatencyMs(leg, operation), this.getFastestMs(operation), 0);
  }

  /**
   * Returns true unless the slowdown rests only on flushes or FUA writes that ended some time ago.
   * A short series of slow flushes must not count as lasting merely because no flush has followed.
   */
  private isOngoing(leg: Leg, { operation }: Slowdown): boolean {
    if (!isSync(operation)) return true;
    const { stalledMs, lastSampleMs, typicalMs } = leg.latency.sync.samples[operation];
    return stalledMs > 0 || this.nowMs - lastSampleMs < STALL_MS + typicalMs;
  }

  private scheduleCheck(durationMs: number): void {
    this.timer?.cancel();
    this.isOnLongInterval = durationMs > READ_CHECK_INTERVAL_MS;
    this.timer = this.mirror.clock.after(durationMs, this.check);
  }

  private readonly check = (): void => {
    this.timer = null;
    const { ioClient, clock, legs } = this.mirror;
    const nowMs = clock.nowMs();
    this.elapsedMs = nowMs - this.nowMs;
    this.nowMs = nowMs;
    this.hasReads = false;
    this.hasOverdueRead = false;
    for (const { latency } of legs) latency.clearStalls();
    ioClient.forEachInFlight(this.inspectBio);
    if (this.hasOverdueRead) this.hedgeOverdueReads();
    this.compareLatencies();
    this.warnings.arm();
    const hasRecentRead = legs.some(
      ({ latency }) => this.nowMs - latency.lastClientReadMs < PROBE_INTERVAL_MS,
    );
    for (const leg of legs) {
      this.abandonIfStalled(leg);
      // Without probes, one slow read would get the leg ejected while clients only write.
      const { isSlow, readMs } = leg.latency;
      const hasSlowReads = this.hasEjectionPolicy && isSlow && readMs >= MIN_REPORTED_GAP_MS;
      if ((this.hasReads || hasRecentRead || hasSlowReads) && isReadable(leg)) this.probeIfDue(leg);
      else if (this.isEjected(leg)) this.probeEjectedIfDue(leg);
    }
    if (this.probeWaiters.length > 0)
      for (const { leg, done } of this.probeWaiters.splice(0)) this.whenProbesEnd(leg, done);
    if (ioClient.biosInFlight > 0) this.onSubmit(this.hasReads || hasRecentRead);
    else if (legs.some((leg) => this.isEjected(leg))) this.scheduleCheck(PROBE_INTERVAL_MS);
  };

  private readonly inspectBio = (bio: InFlightBio): void => {
    const { request } = bio;
    this.recordIfStalled(bio);
    if (request === null || request.op !== REQ_OP.READ || request.bufferRef === null) return;
    this.hasReads = true;
    const [region] = request.regions;
    const leg = region === undefined ? null : this.mirror.findLegByDevice(region.device);
    if (region !== undefined && leg !== null) this.probeSector = region.sector;
    if (this.nowMs - bio.submittedMs >= HEDGE_DELAY_MS) this.hasOverdueRead = true;
  };

  /**
   * Records the age of a stalled bio. A stalled leg completes nothing and so produces no latency
   * samples, which is why that age counts as its latency. Reads count only if the leg can be
   * ejected, because that releases a client write that waits for a read of checksums.
   */
  private recordIfStalled(bio: InFlightBio): void {
    const ageMs = this.nowMs - bio.submittedMs;
    const device = ageMs < STALL_MS ? undefined : bio.request?.regions[bio.tag]?.device;
    const leg = device === undefined ? null : this.mirror.findLegByDevice(device);
    if (leg === null) return;
    const { latency } = leg;
    const operation = classifySyncOperation(this.mirror, bio);
    if (operation !== null) {
      if (ageMs >= STALL_MS + latency.sync.allowanceMs) latency.onStall(operation, ageMs);
    } else if (bio.request?.op === REQ_OP.WRITE) {
      latency.onStall('write', ageMs);
    } else if (bio.request?.op === REQ_OP.READ && this.hasEjectionPolicy) {
      latency.onStall('read', ageMs);
      // Probe the other legs, which may have no read latency to compare with yet.
      this.hasReads ||= leg.isActive;
    }
  }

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
    const sector = region.sector;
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
      (waitedMs >= LOCAL_READ_MS || isOnThisHost(other) || !isOnThisHost(leg)) &&
      other.canRead(first, last);
    const better = this.mirror.legs.find(isBetter);
    if (better === undefined) return false;
    better.latency.clearSlow();
    this.hedgeBudget -= 1;
    leg.latency.markSlow(waitedMs);
    // Count the abandoned read as in flight, so that the leg stays busy until the device responds.
    leg.beginIo();
    return true;
  }

  private findFastestLeg(operation: SlowOperation): Leg | null {
    let best: Leg | null = null;
    let bestMs = Infinity;
    for (const leg of this.mirror.legs) {
      const latencyMs = isReadable(leg) ? getLatencyMs(leg, operation) : 0;
      if (latencyMs === 0 || latencyMs >= bestMs) continue;
      best = leg;
      bestMs = latencyMs;
    }
    return best;
  }

  private getFastestMs(operation: SlowOperation): number {
    const fastestLeg = this.findFastestLeg(operation);
    return fastestLeg === null ? 0 : getLatencyMs(fastestLeg, operation);
  }

  private compareLatencies(): void {
    const fastestReader = this.findFastestLeg('read');
    const fastestWriteMs = this.getFastestMs('write');
    for (const leg of this.mirror.legs) {
      if (this.isEjected(leg)) continue;
      if (isReadable(leg) && fastestReader !== null && readsSlower(leg, fastestReader))
        leg.latency.markSlow();
      const isSlow =
        leg.latency.isSlow ||
        isSlower(leg.latency.writeMs, fastestWriteMs, MIN_REPORTED_GAP_MS) ||
        SYNC_OPERATIONS.some((operation) => this.isSyncSlow(leg, operation));
      if (isSlow && isReadable(leg)) this.handleSlowLeg(leg);
      else if (this.slowStates.has(leg)) this.clearSlow(leg);
    }
  }

  private handleSlowLeg(leg: Leg): void {
    const slowState = this.slowStates.get(leg);
    if (slowState === undefined) {
      this.slowStates.set(leg, {
        fastProbes: 0,
        tooSlowMs: 0,
        ejectedFor: null,
        hasEarlierBios: false,
      });
      return;
    }
    const slowdowns = slowState.ejectedFor === null ? this.listSlowdowns(leg) : [];
    if (slowdowns.length === 0) slowState.tooSlowMs = 0;
    const measured = slowdowns.find((slowdown) => this.isOngoing(leg, slowdown));
    if (measured === undefined) return;
    const { operation, factor, fastestLeg } = measured;
    // Cap the interval, because idle time between checks says nothing about the leg.
    const elapsedMs = Math.min(this.elapsedMs, PROBE_INTERVAL_MS);
    slowState.tooSlowMs =
      factor >= (this.mirror.settings.slowLeg?.times ?? Infinity)
        ? slowState.tooSlowMs + elapsedMs
        : 0;
    const slowdown = { operation, factor, fasterLeg: fastestLeg.name };
    if (
      this.canEject(leg, slowState.tooSlowMs) &&
      this.mirror.ejectLeg(leg, { code: 'ejected-as-slow', ...slowdown })
    ) {
      // A smaller slowdown may be normal for the leg, such as the read latency of a remote leg.
      const ejectedFor = slowdowns
        .filter((other) => other.factor * SLOW_FACTOR > factor)
        .map((other) => other.operation);
      this.slowStates.set(leg, {
        ...slowState,
        fastProbes: 0,
        ejectedFor,
        hasEarlierBios: true,
      });
    }
  }

  /**
   * Stops waiting for the bios of an ejected leg once one of them has stalled. That can happen after
   * the ejection, if the leg was already slow before it stopped responding. Probes are not
   * abandoned, because their duration shows whether the leg has recovered.
   */
  private abandonIfStalled(leg: Leg): void {
    const slowState = this.slowStates.get(leg);
    if (slowState?.hasEarlierBios !== true || !leg.latency.hasStalledBio || leg.isActive) return;
    slowState.hasEarlierBios = false;
    abandonLegBios(this.mirror, leg, 'the leg is too slow');
  }

  private canEject(leg: Leg, tooSlowMs: number): boolean {
    if (tooSlowMs < (this.mirror.settings.slowLeg?.ms ?? Infinity)) return false;
    // Never eject a leg that is shared with another host, because that would suspend client I/O
    // altogether (fencing.ts).
    if (leg.metadata.mayStartAlone) return false;
    const areOthersHealthy = this.mirror.legs.every(
      (other) =>
        other === leg || (other.reportedState === 'in-sync' && !other.health.isUnreachable),
    );
    return areOthersHealthy && !holdsLastCopy(this.mirror, leg) && this.areOthersResponding(leg);
  }

  /**
   * Returns true if the other legs have no old bio in flight, or if `leg` has a clearly older one.
   * The latencies describe the past. If the faster leg has just stopped responding, its latency is
   * still low, and ejecting `leg` would leave clients waiting for a stalled last leg.
   */
  private areOthersResponding(leg: Leg): boolean {
    let legAgeMs = 0;
    let otherAgeMs = 0;
    this.mirror.ioClient.forEachInFlight(({ request, tag, submittedMs }) => {
      const ageMs = this.nowMs - submittedMs;
      if (request?.regions[tag]?.device === leg.device) legAgeMs = Math.max(legAgeMs, ageMs);
      else otherAgeMs = Math.max(otherAgeMs, ageMs);
    });
    return otherAgeMs < Math.max(MIN_REPORTED_GAP_MS, legAgeMs - MIN_REPORTED_GAP_MS);
  }

  private clearSlow(leg: Leg): void {
    this.slowStates.delete(leg);
    leg.latency.clearSlow();
  }

  /**
   * Measures the leg with a probe read if it is slow or has had no recent client read. No client
   * waits for a probe. After a fast probe, an active slow leg is probed again at the next check, so
   * that it recovers quickly.
   */
  private probeIfDue(leg: Leg): void {
    if (this.probing.has(leg)) return;
    const isRecovering = (this.slowStates.get(leg)?.fastProbes ?? 0) > 0;
    const sinceMs = Math.max(
      this.lastProbeMs.get(leg) ?? -Infinity,
      leg.latency.isSlow ? -Infinity : leg.latency.lastClientReadMs,
    );
    if (!isRecovering && this.nowMs - sinceMs < PROBE_INTERVAL_MS) return;
    this.lastProbeMs.set(leg, this.nowMs);
    const sentMs = this.mirror.clock.nowMs();
    const { heartbeat, legErrors, blockSectors, clock } = this.mirror;
    const sector = this.probeSector;
    const isSent = heartbeat.probeRead(leg, sector, (errno) => {
      this.probing.delete(leg);
      if (errno === ERRNO.OK) this.evaluateProbe(leg, clock.nowMs() - sentMs);
      else if (leg.isActive) legErrors.handleReadError(leg, sector, blockSectors, errno);
    });
    if (isSent) this.probing.add(leg);
  }

  /**
   * Probes an ejected leg with each of the operations that were slow, in turn. The leg has recovered
   * after FAST_PROBES_TO_RECOVER fast rounds in a row. The interval starts when a probe completes,
   * so that even a very slow leg is idle at times and can be re-added manually.
   */
  private probeEjectedIfDue(leg: Leg): void {
    const slowState = this.slowStates.get(leg);
    const operations = slowState?.ejectedFor ?? [];
    const operation = operations[(slowState?.fastProbes ?? 0) % operations.length];
    if (slowState === undefined || operation === undefined) return;
    if (this.nowMs - (this.lastProbeMs.get(leg) ?? -Infinity) < PROBE_INTERVAL_MS / 2) return;
    const isSent = this.mirror.heartbeat.probeInactive(leg, operation, (errno, latencyMs) => {
      this.lastProbeMs.set(leg, this.mirror.clock.nowMs());
      const gapMs = isSync(operation) ? SYNC_ALLOWANCE_MS : MIN_REPORTED_GAP_MS;
      const isSlow = isSlower(latencyMs, this.getFastestMs(operation), gapMs);
      slowState.fastProbes = isSlow ? 0 : slowState.fastProbes + 1;
      const hasRecovered = slowState.fastProbes >= FAST_PROBES_TO_RECOVER * operations.length;
      // A leg that fails the probe is no longer merely slow, so drop its history too.
      if (hasRecovered || errno !== ERRNO.OK) this.slowStates.delete(leg);
    });
    if (isSent) slowState.hasEarlierBios = false;
  }

  private evaluateProbe(leg: Leg, latencyMs: number): void {
    const slowState = this.slowStates.get(leg);
    if (slowState === undefined || !leg.latency.isSlow || !leg.isActive) return;
    const best = this.findFastestLeg('read');
    const isFast =
      best === null || best === leg || !isSlower(latencyMs, best.latency.readMs, MIN_READ_GAP_MS);
    slowState.fastProbes = isFast ? slowState.fastProbes + 1 : 0;
    if (slowState.fastProbes < FAST_PROBES_TO_RECOVER) return;
    slowState.fastProbes = 0;
    leg.latency.clearSlow(latencyMs);
  }
}

function isSync(operation: SlowOperation): operation is SyncOperation {
  return operation !== 'read' && operation !== 'write';
}

function getLatencyMs({ latency }: Leg, operation: SlowOperation): number {
  if (!isSync(operation)) return operation === 'read' ? latency.readMs : latency.writeMs;
  const { typicalMs, lastSampleMs } = latency.sync.samples[operation];
  return lastSampleMs === -Infinity ? typicalMs : Math.max(MIN_LATENCY_MS, typicalMs);
}

function isSlower(durationMs: number, fastestMs: number, minGapMs: number): boolean {
  return fastestMs > 0 && durationMs > SLOW_FACTOR * fastestMs && durationMs > fastestMs + minGapMs;
}

/**
 * A leg on this host gets all reads, while a remote leg gets only probes. The time that reads spend
 * waiting for each other therefore does not count against the local leg.
 */
function readsSlower(leg: Leg, other: Leg): boolean {
  const { readMs, pendingReads } = leg.latency;
  return isOnThisHost(leg) && !isOnThisHost(other)
    ? isSlower(readMs / Math.max(1, pendingReads), other.latency.readMs, LOCAL_READ_MS)
    : isSlower(readMs, other.latency.readMs, MIN_READ_GAP_MS);
}
