/*
 * Decides when the operator is warned about a slow leg of a RAID 1 mirror.
 *
 * A leg that is merely slower than another leg is no news, because an SSD may be paired with a hard
 * disk. Time is therefore divided into intervals, and a leg is slow in an interval only if, for some
 * kind of operation, it is
 *
 * - much slower than its own past (latency-history.ts), and
 * - much slower than another leg, which has not slowed down alike, as it would on a busy host.
 *
 * The warning needs minutes of slow intervals. It ends soon after the last one, whether the leg is
 * fast again or the mirror is idle. A mirror whose only I/O is the heartbeat of its remote legs is idle.
 */

import type { Timer } from '../../base/ports.ts';
import type { Slowdown, SlowOperation } from '../../base/reasons.ts';
import { REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';
import type { LegMonitorContext } from '../state.ts';
import { SLOW_FACTOR, type Pace } from './latency-history.ts';
import { MIN_LATENCY_MS, type Leg } from './leg.ts';
import { classifySyncOperation, OPERATIONS } from './sync-latency.ts';

const INTERVAL_MS = 10_000;
/** The number by which the slow intervals must outnumber the others before the leg is reported. */
const INTERVALS_TO_WARN = 15;
/** A measurement says nothing about the leg after this time. */
export const EXPIRY_MS = 30_000;

/** A period in which a leg has had slow intervals with less than EXPIRY_MS between them. */
interface Episode {
  readonly sinceMs: number;
  lastSlowMs: number;
  /** The number of slow intervals, minus the number of other intervals. */
  score: number;
  isReported: boolean;
  slowdown: Slowdown;
}

/** Raises the events `leg-slow` and `leg-latency-recovered` for one mirror. */
export class SlowLegWarnings {
  private readonly mirror: LegMonitorContext;
  private readonly episodes = new Map<Leg, Episode>();
  /** Runs while the legs have I/O or a leg has an episode. */
  private timer: Timer | null = null;
  private isStopped = false;
  /** The value of `heartbeat.beats` when the interval began. */
  private earlierBeats = 0;

  constructor(mirror: LegMonitorContext) {
    this.mirror = mirror;
  }

  /** Starts an interval unless one is running. */
  arm(): void {
    if (!this.isStopped) this.timer ??= this.mirror.clock.after(INTERVAL_MS, this.endInterval);
  }

  stop(): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
  }

  /** Returns the slowdown of a reported leg and the clock time at which it began, or null. */
  find(leg: Leg): (Slowdown & { readonly sinceMs: number }) | null {
    const episode = this.episodes.get(leg);
    return episode?.isReported === true && isReadable(leg)
      ? { ...episode.slowdown, sinceMs: episode.sinceMs }
      : null;
  }

  private readonly endInterval = (): void => {
    this.timer = null;
    const { clock, ioClient, legs, heartbeat } = this.mirror;
    const nowMs = clock.nowMs();
    ioClient.forEachInFlight((bio) => this.recordIfStalled(bio, nowMs));
    const counts = legs.flatMap(({ latency }) => OPERATIONS.map((op) => latency.history[op].count));
    const isIdle = counts.reduce((a, b) => a + b, 0) <= heartbeat.beats - this.earlierBeats;
    this.earlierBeats = heartbeat.beats;
    const unusual = legs.map((leg) => ({
      leg,
      operations: OPERATIONS.filter((op) => leg.latency.history[op].endInterval(nowMs)?.isUnusual),
    }));
    // A leg that is out of service has not recovered, so its episode ends without an event.
    for (const leg of this.episodes.keys())
      if (!legs.includes(leg) || !isReadable(leg)) this.episodes.delete(leg);
    for (const { leg, operations } of unusual) {
      if (!isReadable(leg)) continue;
      const slowdowns = operations.flatMap((operation) => this.compareWithOthers(leg, operation));
      const [worst] = slowdowns.sort((a, b) => b.factor - a.factor);
      if (worst === undefined || isIdle) this.onNormalInterval(leg, nowMs);
      else this.onSlowInterval(leg, worst, nowMs);
    }
    if (this.episodes.size > 0) this.arm();
  };

  /** A leg that completes nothing produces no measurements, so the age of its bios stands in. */
  private recordIfStalled(bio: InFlightBio, nowMs: number): void {
    const region = bio.request?.regions[bio.tag];
    const leg = region === undefined ? null : this.mirror.findLegByDevice(region.device);
    if (region === undefined || leg === null) return;
    const { submittedMs, request } = bio;
    const { latency } = leg;
    if (nowMs - Math.max(submittedMs, latency.lastResponseMs) < INTERVAL_MS) return;
    const plain = request?.op === REQ_OP.READ ? 'read' : 'write';
    const { history } = latency;
    history[classifySyncOperation(this.mirror, bio) ?? plain].recordStall(
      { sectors: region.count, submittedMs },
      nowMs - submittedMs,
      latency,
    );
  }

  /** Returns a slowdown for each other leg which shows that only `leg` has slowed down. */
  private compareWithOthers(leg: Leg, operation: SlowOperation): Slowdown[] {
    const getPace = ({ latency }: Leg): Pace | null => latency.history[operation].latest;
    const own = getPace(leg);
    return this.mirror.legs.flatMap((other) => {
      const pace = other !== leg && isReadable(other) ? getPace(other) : null;
      if (own === null || pace === null) return [];
      const factor = own.serviceMs / Math.max(MIN_LATENCY_MS, pace.serviceMs);
      if (factor <= SLOW_FACTOR || own.growth <= SLOW_FACTOR * pace.growth) return [];
      return [{ operation, factor: Math.round(factor), fasterLeg: other.name }];
    });
  }

  private onSlowInterval(leg: Leg, slowdown: Slowdown, nowMs: number): void {
    const episode = this.episodes.get(leg) ?? {
      sinceMs: nowMs - INTERVAL_MS,
      lastSlowMs: nowMs,
      score: 0,
      isReported: false,
      slowdown,
    };
    this.episodes.set(leg, episode);
    episode.lastSlowMs = nowMs;
    episode.slowdown = slowdown;
    episode.score += 1;
    if (episode.isReported || episode.score < INTERVALS_TO_WARN) return;
    episode.isReported = true;
    this.mirror.emit({ kind: 'leg-slow', leg: leg.name, ...slowdown });
  }

  private onNormalInterval(leg: Leg, nowMs: number): void {
    const episode = this.episodes.get(leg);
    if (episode === undefined) return;
    episode.score = Math.max(0, episode.score - 1);
    if (nowMs - episode.lastSlowMs < EXPIRY_MS) return;
    this.episodes.delete(leg);
    if (episode.isReported) this.mirror.emit({ kind: 'leg-latency-recovered', leg: leg.name });
  }
}

/** Returns true for the legs that normally serve reads, which are the only ones to be compared. */
export function isReadable({ state, health, writeMostly }: Leg): boolean {
  return state === 'in-sync' && !health.isUnreachable && !writeMostly;
}
