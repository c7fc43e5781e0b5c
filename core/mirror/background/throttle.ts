/*
 * Shares the disks between the clients and the resync or scrub of a mirror.
 *
 * Client latency cannot decide the rate, because any copy multiplies the latency of a fast disk. The
 * throttle divides time instead. Each period starts with a pause of the background work, which then
 * runs at full speed for the rest of the period. The pause shows how much of the time a device's
 * clients use, and how fast they are when left alone. The next pause is just long enough for them to
 * keep their share of that speed. For example, clients that are always busy, and that fall to a fifth
 * of their speed beside a resync, get half of each period: 0.5 + 0.5 / 5 is their share of 0.6.
 * Clients that are busy for a tenth of the pause get a tenth of that.
 *
 * The periods of all mirrors begin together, and each mirror watches the clients of all devices of the
 * daemon. Mirrors on the same disks therefore share one budget, without knowing their disks.
 *
 * A pause never brings the rate below the minimum, so a resync always finishes (invariant I9). The
 * throttle has no timer, and does its work in `reserve`.
 */

import { getItem } from '../../base/assert.ts';
import type { Clock } from '../../base/ports.ts';
import { LOAD } from '../../stats/io-stats.ts';
import type { TransferPlan } from './transfer-plan.ts';

/** The bounds of the rate, in bytes per second. `max` may be Infinity. */
export interface RateLimits {
  readonly min: number;
  readonly max: number;
}

/**
 * The default minimum of 4 MiB/s costs clients little, and still resyncs 1 TiB in about three days.
 */
export const DEFAULT_RESYNC_RATE: RateLimits = { min: 4 * 2 ** 20, max: Infinity };

/** The fraction of their speed that clients keep. A resync takes more, because it restores redundancy. */
export const CLIENT_SHARE = { RESYNC: 0.6, SCRUB: 0.9 } as const;

const PERIOD_MS = 500;
/** The shortest pause while any client is active, which is needed for the measurement. */
const MIN_PAUSE_MS = 20;
/**
 * The least part of a period for clients that are always busy. In a shorter pause, the disk may still
 * be working on the last copies, and the clients would seem to gain nothing from pauses.
 */
const MIN_BUSY_PAUSE = 0.25;
/** The weight that the earlier measurements keep with each new one. */
const DECAY = 0.6;
/** Each reservation counts at least this much toward the minimum rate, because zeroing takes time too. */
const MIN_COST_BYTES = 2 ** 17;
/** The work that may start at once under the maximum rate, in milliseconds at that rate. */
const BURST_MS = 20;

/** The recent increase of a load table during either the pauses or the work. */
interface Measurement {
  ms: number;
  readonly load: Float64Array;
}

/** The rate limiter that the resync and the scrub of one mirror share. */
export class ResyncThrottle {
  limits: RateLimits;
  private readonly clock: Clock;
  private readonly load: Float64Array;
  private readonly loadAtPhaseStart: Float64Array;
  private readonly paused: Measurement;
  private readonly working: Measurement;
  private isPausing = false;
  private phaseStartMs = 0;
  private phaseEndMs = 0;
  private lastRequestMs = -Infinity;
  /** The token buckets of the two limits, in bytes. They are negative after a large reservation. */
  private readonly credit = { min: 0, max: 0 };
  private creditUpdatedMs = 0;

  /** `load` is the table of client activity (`LOAD`). If it is empty, only the maximum rate applies. */
  constructor(clock: Clock, load: Float64Array, limits: RateLimits = DEFAULT_RESYNC_RATE) {
    this.clock = clock;
    this.load = load;
    this.loadAtPhaseStart = load.slice();
    this.paused = { ms: 0, load: new Float64Array(load.length) };
    this.working = { ms: 0, load: new Float64Array(load.length) };
    this.limits = limits;
    this.reset();
  }

  /** Returns the number of regions that may be in progress now. */
  chooseQueueDepth({ busyRegions, idleRegions }: TransferPlan): number {
    return this.areClientsActive ? busyRegions : idleRegions;
  }

  /** True if any device of the daemon has had a client request within about the last second of work. */
  get areClientsActive(): boolean {
    return this.phaseStartMs - this.lastRequestMs < 2 * PERIOD_MS;
  }

  /** Call this when background work starts, because earlier activity does not show its effect. */
  reset(): void {
    this.loadAtPhaseStart.set(this.load);
    this.phaseStartMs = this.creditUpdatedMs = this.clock.nowMs();
    this.phaseEndMs = this.phaseStartMs + MIN_PAUSE_MS;
    this.isPausing = false;
    this.credit.min = this.credit.max = 0;
  }

  /**
   * Returns 0 and charges `bytes` if the work may start now. Otherwise returns the number of
   * milliseconds after which to call again.
   */
  reserve(bytes: number, clientShare: number): number {
    const { credit, limits } = this;
    const nowMs = this.clock.nowMs();
    if (nowMs >= this.phaseEndMs) this.startPhase(nowMs, clientShare);
    this.earnCredit(nowMs);
    const minRateWaitMs = limits.min === 0 ? Infinity : (-credit.min * 1000) / limits.min;
    const pauseMs = this.isPausing ? Math.min(this.phaseEndMs - nowMs, minRateWaitMs) : 0;
    const waitMs = Math.max(pauseMs, (-credit.max * 1000) / limits.max);
    // A long wait is taken in steps, so that a higher limit takes effect promptly.
    if (waitMs > 0) return Math.min(PERIOD_MS, Math.max(1, waitMs));
    credit.max -= bytes;
    credit.min -= Math.max(bytes, MIN_COST_BYTES);
    return 0;
  }

  /**
   * Deducts `bytes` without waiting, for a caller that did not know the amount when it called
   * `reserve`. A negative amount returns credit that was reserved but not used.
   */
  charge(bytes: number): void {
    this.credit.min -= bytes;
    this.credit.max -= bytes;
  }

  private earnCredit(nowMs: number): void {
    const { credit } = this;
    const { min, max } = this.limits;
    const seconds = (nowMs - this.creditUpdatedMs) / 1000;
    const periodBytes = (min * PERIOD_MS) / 1000;
    credit.min = Math.min(periodBytes, Math.max(-periodBytes, credit.min) + seconds * min);
    credit.max =
      max === Infinity ? 0 : Math.min((max * BURST_MS) / 1000, credit.max + seconds * max);
    this.creditUpdatedMs = nowMs;
  }

  private startPhase(nowMs: number, clientShare: number): void {
    const ended = this.isPausing ? this.paused : this.working;
    ended.ms = ended.ms * DECAY + nowMs - this.phaseStartMs;
    this.load.forEach((value, i) => {
      const increase = value - getItem(this.loadAtPhaseStart, i);
      if (increase > 0) this.lastRequestMs = nowMs;
      ended.load[i] = getItem(ended.load, i) * DECAY + increase;
      this.loadAtPhaseStart[i] = value;
    });
    this.phaseStartMs = nowMs;
    this.isPausing = !this.isPausing && this.areClientsActive;
    this.phaseEndMs = this.isPausing
      ? nowMs + Math.max(MIN_PAUSE_MS, this.choosePause(clientShare) * PERIOD_MS)
      : nowMs - (nowMs % PERIOD_MS) + PERIOD_MS;
  }

  /** Returns the fraction of a period that the clients of the most affected device need. */
  private choosePause(clientShare: number): number {
    const { paused, working } = this;
    let pause = 0;
    for (let row = 0; row < this.load.length; row += LOAD.ROW_LENGTH) {
      const ownRate = getItem(paused.load, row + LOAD.REQUESTS) / paused.ms;
      if (!(ownRate > 0)) continue;
      const loss = Math.max(
        0,
        1 - getItem(working.load, row + LOAD.REQUESTS) / working.ms / ownRate,
      );
      const busy = Math.min(1, getItem(paused.load, row + LOAD.BUSY_MS) / paused.ms);
      pause = Math.max(pause, busy * Math.max(MIN_BUSY_PAUSE, 1 - (1 - clientShare) / loss));
    }
    return pause;
  }
}
