/*
 * Detects slow legs of a RAID 1 mirror and limits their effect on clients.
 *
 * A timer compares the legs while I/O is in flight, separately for each kind of operation that
 * clients wait for. Reads and plain writes are compared by their average latency. Flushes, FUA
 * writes and metadata writes have their own rule (sync-latency.ts). The monitor reacts in two ways:
 *
 * - Avoidance: a leg whose reads are much slower than those of the fastest leg gets `isSlow`,
 *   and the read policy then prefers other legs. Probe reads detect when the leg has recovered. If
 *   all legs are equally slow, none is avoided.
 * - Hedging: a client read that has stalled is abandoned, and the submitter retries it with a new
 *   buffer. The old buffer stays reserved until the leg responds (core/block/buffer-ref.ts). Late
 *   data is ignored, but a late error is repaired. A read that is merely slow is left alone, because a
 *   healthy hard disk reorders its queue, so that some reads always wait many times the average.
 *
 * Writes have to wait for every leg, up to the leg timeout (timeout.ts).
 *
 * Neither reaction warns the operator. Warnings have a much stricter rule (slow-warnings.ts).
 */

import { getItem } from '../../base/assert.ts';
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
  SYNC_OPERATIONS,
  type SyncOperation,
} from './sync-latency.ts';
import type { LegMonitorContext } from '../state.ts';
import { isOnThisHost } from './read-policy.ts';

const CHECK_INTERVAL_MS = 100;
/** A leg is slow if its latency exceeds that of the fastest leg by SLOW_FACTOR and by a minimum gap. */
const MIN_READ_GAP_MS = 0.25;
/**
 * The minimum gap for write latencies, which caches make uneven. The status requires
 * this gap for reads too, because a few slow reads on a lightly loaded mirror mean little.
 */
const MIN_REPORTED_GAP_MS = 5;
/** Reads move to another host only above this latency, which a healthy leg can need for a large read. */
const LOCAL_READ_MS = 100;
/** How often a leg is probed if it receives no client reads. */
const PROBE_INTERVAL_MS = 1000;
/** The number of consecutive fast probes after which a leg no longer counts as slow. */
const FAST_PROBES_TO_RECOVER = 3;

/** An operation in flight has stalled after this time, plus any allowance for cached writes. */
export const STALL_MS = 1000;

/** Monitors the leg latencies of one mirror. If `isEnabled` is false, the monitor does nothing. */
export class SlowLegMonitor {
  readonly warnings: SlowLegWarnings;
  private readonly mirror: LegMonitorContext;
  private readonly isEnabled: boolean;
  private timer: Timer | null = null;
  private nowMs = 0;
  /** The slow legs, each with its number of consecutive fast probes. */
  private readonly slowStates = new WeakMap<Leg, { fastProbes: number }>();
  private readonly lastProbeMs = new WeakMap<Leg, number>();
  private readonly probing = new WeakSet<Leg>();
  /** The sector of a recent client read, which probes read as well. */
  private probeSector = 0;
  private hasReads = false;

  constructor(mirror: LegMonitorContext, isEnabled: boolean) {
    this.mirror = mirror;
    this.isEnabled = isEnabled;
    this.warnings = new SlowLegWarnings(mirror);
  }

  onSubmit(): void {
    if (this.timer === null && this.isEnabled && this.mirror.legs.length > 1)
      this.timer = this.mirror.clock.after(CHECK_INTERVAL_MS, this.check);
  }

  stop(): void {
    this.warnings.stop();
    this.timer?.cancel();
    this.timer = null;
  }

  /** Returns true if recent measurements show another leg to be much faster, which may be normal. */
  isSlow(leg: Leg): boolean {
    if (!this.slowStates.has(leg)) return false;
    const { history, hasStalledBio } = leg.latency;
    const sinceMs = this.mirror.clock.nowMs() - EXPIRY_MS;
    return OPERATIONS.some(
      (operation) =>
        this.isClearlySlower(leg, operation) &&
        (hasStalledBio || history[operation].isMeasuredSince(sinceMs)),
    );
  }

  private isClearlySlower(leg: Leg, operation: SlowOperation): boolean {
    if (isSync(operation) && !this.isSyncSlow(leg, operation)) return false;
    const legMs = getLatencyMs(leg, operation);
    const fastestMs = this.getFastestMs(operation);
    // With a smaller factor, the leg may be fast again although the probes have not confirmed that yet.
    return fastestMs > 0 && legMs - fastestMs >= MIN_REPORTED_GAP_MS && legMs >= 1.5 * fastestMs;
  }

  private isSyncSlow(leg: Leg, operation: SyncOperation): boolean {
    if (!leg.latency.sync.samples[operation].isLong) return false;
    return isSlower(getLatencyMs(leg, operation), this.getFastestMs(operation), 0);
  }

  private readonly check = (): void => {
    this.timer = null;
    const { ioClient, clock, legs } = this.mirror;
    this.nowMs = clock.nowMs();
    this.hasReads = false;
    for (const { latency } of legs) latency.clearStalls();
    ioClient.forEachInFlight(this.inspectBio);
    ioClient.abandonMatching(this.tryHedge, ERRNO.TIMED_OUT);
    this.compareLatencies();
    this.warnings.arm();
    const hasRecentRead = legs.some(
      ({ latency }) => this.nowMs - latency.lastClientReadMs < PROBE_INTERVAL_MS,
    );
    const isReading = this.hasReads || hasRecentRead;
    for (const leg of legs) if (isReading && isReadable(leg)) this.probeIfDue(leg);
    if (ioClient.biosInFlight > 0) this.onSubmit();
  };

  private readonly inspectBio = (bio: InFlightBio): void => {
    const { request } = bio;
    this.recordIfStalled(bio);
    if (request === null || request.op !== REQ_OP.READ || request.bufferRef === null) return;
    this.hasReads = true;
    const region = getItem(request.regions, 0);
    const leg = this.mirror.findLegByDevice(region.device);
    if (leg !== null) this.probeSector = region.sector;
  };

  /**
   * Records the age of a stalled bio. A stalled leg completes nothing and so produces no latency
   * samples, which is why that age counts as its latency. Stalled reads are hedged instead.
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
    }
  }

  /**
   * Returns true if the bio is a client read that has stalled, and that another leg would have completed
   * long ago. In that case the method marks the bio's leg as slow and clears that mark on the other leg,
   * so that the retry goes there. The abandoned read stays counted as in flight on the slow leg.
   */
  private readonly tryHedge = ({ request, tag, submittedMs }: InFlightBio): boolean => {
    const waitedMs = this.nowMs - submittedMs;
    if (waitedMs < STALL_MS || request?.op !== REQ_OP.READ || request.bufferRef === null)
      return false;
    const region = getItem(request.regions, tag);
    const leg = this.mirror.findLegByDevice(region.device);
    if (leg?.isActive !== true) return false;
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
      other.canRead(first, last);
    const better = this.mirror.legs.find(isBetter);
    if (better === undefined) return false;
    better.latency.clearSlow();
    leg.latency.markSlow(waitedMs);
    // Count the abandoned read as in flight, so that the leg stays busy until the device responds.
    leg.beginIo();
    return true;
  };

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
      if (isReadable(leg) && fastestReader !== null && readsSlower(leg, fastestReader))
        leg.latency.markSlow();
      const isSlow =
        leg.latency.isSlow ||
        isSlower(leg.latency.writeMs, fastestWriteMs, MIN_REPORTED_GAP_MS) ||
        SYNC_OPERATIONS.some((operation) => this.isSyncSlow(leg, operation));
      if (isSlow && isReadable(leg)) {
        if (!this.slowStates.has(leg)) this.slowStates.set(leg, { fastProbes: 0 });
      } else if (this.slowStates.has(leg)) this.clearSlow(leg);
    }
  }

  private clearSlow(leg: Leg): void {
    this.slowStates.delete(leg);
    leg.latency.clearSlow();
  }

  /**
   * Measures the leg with a probe read if it is slow or has had no recent client read. No client
   * waits for a probe. After a fast probe, a slow leg is probed again at the next check, so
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
    // If the disk is retrying that sector, a second read would block it for just as long again.
    const sector = this.isReadingProbeSector(leg) ? 0 : this.probeSector;
    const isSent = heartbeat.probeRead(leg, sector, (errno) => {
      this.probing.delete(leg);
      if (errno === ERRNO.OK) this.evaluateProbe(leg, clock.nowMs() - sentMs);
      else if (leg.isActive) legErrors.handleReadError(leg, sector, blockSectors, errno);
    });
    if (isSent) this.probing.add(leg);
  }

  private isReadingProbeSector({ attachedDevice: device }: Leg): boolean {
    const { ioClient } = this.mirror;
    let isReading = false;
    ioClient.forEachAbandoned(device, ({ sector }) => (isReading ||= sector === this.probeSector));
    ioClient.forEachInFlight(({ request, tag }) => {
      const region = request?.regions[tag];
      isReading ||= region?.device === device && region.sector === this.probeSector;
    });
    return isReading;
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
    // The probe met an empty queue, while the other legs had all the reads. With the probe's latency, this leg
    // would make them look slow in turn, and the legs would keep taking each other's place.
    leg.latency.clearSlow(Math.max(latencyMs, best?.latency.readMs ?? 0));
  }
}

function isSync(operation: SlowOperation): operation is SyncOperation {
  return operation !== 'read' && operation !== 'write';
}

function getLatencyMs({ latency }: Leg, operation: SlowOperation): number {
  if (!isSync(operation)) return operation === 'read' ? latency.readMs : latency.writeMs;
  const { typicalMs, isEmpty } = latency.sync.samples[operation];
  return isEmpty ? typicalMs : Math.max(MIN_LATENCY_MS, typicalMs);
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
