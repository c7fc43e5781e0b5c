import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import type { Leg } from './leg.ts';
import { holdsLastCopy } from './last-copy.ts';
import { abandonLegBios } from './timeout.ts';
import type { SlowLegRule } from '../options.ts';
import type { Mirror } from '../state.ts';

/** How often it is looked while clients read, and while they only write: nobody else is asked to write. */
const READ_CHECK_INTERVAL_MS = 10;
const WRITE_CHECK_INTERVAL_MS = 100;
/** A leg is slow that takes so many times as long as the fastest, and so much longer. */
const SLOW_FACTOR = 4;
const MIN_READ_GAP_MS = 0.25;
/**
 * Writes wait for every leg, and caches make them uneven. Nobody is told of less either, nor is a leg put out for it:
 * of a mirror that has little to do some slow reads say nothing.
 */
const MIN_REPORTED_GAP_MS = 5;
/** No read is asked of another leg before. */
const HEDGE_DELAY_MS = 20;
/** Reads that may be asked twice: one of so many, and at most so many at once. */
const READS_PER_HEDGE = 32;
const MAX_HEDGE_BUDGET = 256;
/** A leg that nobody reads, or that was put out, is tried so often, by a read of our own. */
const PROBE_INTERVAL_MS = 1000;
/** So many good tries, one after the other, and it is slow no more. */
const FAST_PROBES_TO_RECOVER = 3;
/** Who is slow for so long is told of. */
const REPORT_DELAY_MS = 10_000;

const LATENCY_KEYS = ['readMs', 'writeMs'] as const;

/** What is known of a slow leg. */
interface SlowLegState {
  readonly sinceMs: number;
  fastProbes: number;
  isReported: boolean;
  /** How long it has been slower than an operator puts up with. */
  tooSlowMs: number;
  /** It was put out for that, and may not come back yet. */
  readonly isEjected: boolean;
}

interface Slowdown {
  readonly factor: number;
  /** The leg that it is held against. */
  readonly fastestLeg: Leg;
}

/**
 * A slow leg costs clients nothing when they read: others are asked, and a read that waits for it longer than another
 * leg would need is given up on there, and asked again. Its memory is nobody else's until the late answer has landed
 * (block/buffer-ref.ts), so that one does not count any more.
 *
 * Two slow legs have nobody to go to, and keep their reads.
 *
 * Writers wait for every leg. If an operator has asked for it (`--slow-leg`), one that keeps them waiting is put out
 * while all the others are whole, so there are never two.
 */
export class SlowLegMonitor {
  private readonly mirror: Mirror;
  private readonly isEnabled: boolean;
  private readonly rule: SlowLegRule | undefined;
  private timer: Timer | null = null;
  /** The next look is too late for a read. */
  private isOnLongInterval = false;
  private nowMs = 0;
  private elapsedMs = 0;
  private readonly slowStates = new WeakMap<Leg, SlowLegState>();
  private readonly lastProbeMs = new WeakMap<Leg, number>();
  private readonly probing = new WeakSet<Leg>();
  /** Where a client has read: there it is tried. */
  private probeSector = 0;
  private hasReads = false;
  private hasOverdueRead = false;
  private lastReadCount = 0;
  private hedgeBudget = MAX_HEDGE_BUDGET;

  constructor(mirror: Mirror, isEnabled: boolean, rule?: SlowLegRule) {
    this.mirror = mirror;
    this.isEnabled = isEnabled;
    this.rule = rule;
  }

  /** Something is being sent. */
  onSubmit(isRead: boolean): void {
    if (this.timer !== null && !(this.isOnLongInterval && isRead)) return;
    if (this.isEnabled && this.mirror.legs.length > 1)
      this.scheduleCheck(isRead ? READ_CHECK_INTERVAL_MS : WRITE_CHECK_INTERVAL_MS);
  }

  stop(): void {
    this.timer?.cancel();
    this.timer = null;
  }

  /** Also of one that was put out for that. */
  isSlow(leg: Leg): boolean {
    return this.isEjected(leg) || this.measureSlowdown(leg) !== null;
  }

  /** What is told of a slow leg, with since when in the clock's time; null: nothing. */
  getReportedSlowdown(leg: Leg): (Slowdown & { readonly sinceMs: number }) | null {
    const slowState = this.slowStates.get(leg);
    const slowdown = this.measureSlowdown(leg);
    return slowState?.isReported !== true || slowdown === null
      ? null
      : { ...slowdown, sinceMs: slowState.sinceMs };
  }

  /** Until somebody has taken it in, or its device away. */
  private isEjected(leg: Leg): boolean {
    return this.slowStates.get(leg)?.isEjected === true && !leg.isActive && leg.device !== null;
  }

  private measureSlowdown(leg: Leg): Slowdown | null {
    if (this.slowStates.get(leg)?.isEjected !== false) return null;
    let worst: Slowdown | null = null;
    for (const latencyKey of LATENCY_KEYS) {
      const fastestLeg = this.findFastestLeg(latencyKey);
      if (fastestLeg === null || leg[latencyKey] - fastestLeg[latencyKey] < MIN_REPORTED_GAP_MS)
        continue;
      const factor = Math.round(leg[latencyKey] / fastestLeg[latencyKey]);
      if (worst === null || factor > worst.factor) worst = { factor, fastestLeg };
    }
    // It may be quick again, and not be believed yet.
    return worst === null || worst.factor < 2 ? null : worst;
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
    for (const leg of legs) leg.oldestWriteAgeMs = 0;
    ioClient.forEachInFlight(this.inspectBio);
    if (this.hasOverdueRead) this.hedgeOverdueReads();
    this.compareLatencies();
    const hasRecentRead = legs.some(
      ({ lastClientReadMs }) => this.nowMs - lastClientReadMs < PROBE_INTERVAL_MS,
    );
    for (const leg of legs) {
      const isRead = (this.hasReads || hasRecentRead) && isReadable(leg);
      if (isRead || this.isEjected(leg)) this.probeIfDue(leg);
    }
    if (ioClient.biosInFlight > 0) this.onSubmit(this.hasReads || hasRecentRead);
    else if (legs.some((leg) => this.isEjected(leg))) this.scheduleCheck(PROBE_INTERVAL_MS);
  };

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

  /** A leg that stands still ends none: what it has taken so far counts. */
  private inspectWrite({ request, tag, submittedMs }: InFlightBio): void {
    const device = request?.regions[tag]?.device;
    const leg = device === undefined ? null : this.mirror.findLegByDevice(device);
    if (leg === null) return;
    leg.oldestWriteAgeMs = Math.max(leg.oldestWriteAgeMs, this.nowMs - submittedMs);
    if (leg.oldestWriteAgeMs >= PROBE_INTERVAL_MS)
      leg.writeMs = Math.max(leg.writeMs, leg.oldestWriteAgeMs);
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

  /** A client's read, and some other leg would have answered it by now. */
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
      // One that is slow, too, is better than one that stands still, if it does not do so itself.
      (!other.isSlow || other.inFlight === 0) &&
      other.pendingFlushErrors === 0 &&
      SLOW_FACTOR * other.readMs < waitedMs &&
      other.canRead(first, last);
    const better = this.mirror.legs.find(isBetter);
    if (better === undefined) return false;
    better.isSlow = false;
    this.hedgeBudget -= 1;
    leg.isSlow = true;
    leg.readMs = Math.max(leg.readMs, waitedMs);
    // Until its device has ended it.
    leg.beginIo();
    return true;
  }

  private findFastestLeg(latencyKey: 'readMs' | 'writeMs'): Leg | null {
    let best: Leg | null = null;
    for (const leg of this.mirror.legs) {
      if (!isReadable(leg) || leg[latencyKey] === 0) continue;
      if (best === null || leg[latencyKey] < best[latencyKey]) best = leg;
    }
    return best;
  }

  private compareLatencies(): void {
    const fastestReadMs = this.findFastestLeg('readMs')?.readMs ?? 0;
    const fastestWriteMs = this.findFastestLeg('writeMs')?.writeMs ?? 0;
    for (const leg of this.mirror.legs) {
      if (this.isEjected(leg)) continue;
      if (isReadable(leg) && isSlower(leg.readMs, fastestReadMs, MIN_READ_GAP_MS))
        leg.isSlow = true;
      const isSlow = leg.isSlow || isSlower(leg.writeMs, fastestWriteMs, MIN_REPORTED_GAP_MS);
      if (isSlow && isReadable(leg)) this.handleSlowLeg(leg);
      else if (this.slowStates.has(leg)) this.clearSlow(leg);
    }
  }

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
    const slowness = this.measureSlowdown(leg);
    if (slowness === null) {
      slowState.tooSlowMs = 0;
      return;
    }
    const { factor, fastestLeg } = slowness;
    // Time in which nothing was asked of it says nothing.
    const elapsedMs = Math.min(this.elapsedMs, PROBE_INTERVAL_MS);
    slowState.tooSlowMs =
      factor >= (this.rule?.times ?? Infinity) ? slowState.tooSlowMs + elapsedMs : 0;
    const slowdown = { factor, fasterLeg: fastestLeg.name };
    if (
      this.canEject(leg, slowState.tooSlowMs) &&
      this.mirror.ejectLeg(leg, { code: 'ejected-as-slow', ...slowdown })
    ) {
      this.slowStates.set(leg, { ...slowState, fastProbes: 0, isReported: false, isEjected: true });
      if (leg.oldestWriteAgeMs >= PROBE_INTERVAL_MS)
        abandonLegBios(this.mirror, leg, 'the leg is too slow');
      return;
    }
    if (slowState.isReported || this.nowMs - slowState.sinceMs < REPORT_DELAY_MS) return;
    slowState.isReported = true;
    this.mirror.emit({ kind: 'leg-slow', leg: leg.name, ...slowdown });
  }

  private canEject(leg: Leg, tooSlowMs: number): boolean {
    if (this.rule === undefined || tooSlowMs < this.rule.ms) return false;
    // Clients would wait for it all the more.
    if (leg.mayStartAlone) return false;
    const areOthersHealthy = this.mirror.legs.every(
      (other) => other === leg || (other.reportedState === 'in-sync' && !other.isUnreachable),
    );
    return areOthersHealthy && !holdsLastCopy(this.mirror, leg);
  }

  private clearSlow(leg: Leg): void {
    const isReported = this.slowStates.get(leg)?.isReported === true;
    this.slowStates.delete(leg);
    leg.isSlow = false;
    // Else it is out, which was told.
    if (isReported && leg.isActive)
      this.mirror.emit({ kind: 'leg-latency-recovered', leg: leg.name });
  }

  /** Of a leg that nobody reads nothing would be known: by a read of our own no client waits. */
  private probeIfDue(leg: Leg): void {
    if (this.probing.has(leg)) return;
    const isRecovering = (this.slowStates.get(leg)?.fastProbes ?? 0) > 0 && !this.isEjected(leg);
    const sinceMs = Math.max(
      this.lastProbeMs.get(leg) ?? -Infinity,
      leg.isSlow ? -Infinity : leg.lastClientReadMs,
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
      // One that is out and cannot be asked is no longer ours to judge.
      else this.slowStates.delete(leg);
    });
    if (isSent) this.probing.add(leg);
  }

  private evaluateProbe(leg: Leg, latencyMs: number): void {
    const slowState = this.slowStates.get(leg);
    if (slowState === undefined || !(leg.isSlow || slowState.isEjected)) return;
    const best = this.findFastestLeg('readMs');
    const isFast =
      best === null || best === leg || !isSlower(latencyMs, best.readMs, MIN_READ_GAP_MS);
    slowState.fastProbes = isFast ? slowState.fastProbes + 1 : 0;
    if (slowState.fastProbes < FAST_PROBES_TO_RECOVER) return;
    slowState.fastProbes = 0;
    if (slowState.isEjected) this.slowStates.delete(leg);
    leg.isSlow = false;
    leg.readMs = latencyMs;
  }
}

function isReadable({ state, isUnreachable, writeMostly, device }: Leg): boolean {
  return state === 'in-sync' && !isUnreachable && !writeMostly && device !== null;
}

function isSlower(durationMs: number, fastestMs: number, minGapMs: number): boolean {
  return fastestMs > 0 && durationMs > SLOW_FACTOR * fastestMs && durationMs > fastestMs + minGapMs;
}
