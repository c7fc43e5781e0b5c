import type { Clock } from '../../base/ports.ts';
import type { IoStats } from '../../stats/io-stats.ts';
import { StatsWindow } from '../../stats/window.ts';

/** Bytes a second; `max` may be Infinity. */
export interface RateLimits {
  readonly min: number;
  readonly max: number;
}

/** The floor: a copy always ends, 1 TiB in three days at worst; few enough to cost clients little. */
export const DEFAULT_RESYNC_RATE: RateLimits = { min: 4 * 2 ** 20, max: Infinity };

/** A window is judged when it has so many requests of clients, or is so old. */
const WINDOW_REQUESTS = 64;
const WINDOW_MIN_MS = 100;
const WINDOW_MAX_MS = 1000;
/** Fewer requests than this in an old window: nobody is there to be disturbed. */
const IDLE_REQUESTS = 4;
/** Clients may wait this much longer than without us, with a little on top for what clocks resolve. */
const LATENCY_TOLERANCE = 1.5;
const SLACK_US = 50;
const QUANTILE = 0.99;
/** Every so many windows one without us is looked at: what clients' requests take has its own tides. */
const WINDOWS_PER_PROBE = 24;
const MIN_RATE_STEP = 4 * 2 ** 20;
/** What may be used at once after a pause: this many milliseconds' worth. */
const BURST_MS = 20;
/** A long pause is taken in steps of this length, so that a higher limit takes effect promptly. */
const MAX_PAUSE_MS = 1000;
/** Regions under way at once, while clients are there and while not. */
const BUSY_QUEUE_DEPTH = 2;
export const IDLE_QUEUE_DEPTH = 8;

/**
 * How fast background work may go: as fast as it can while clients are away, and while they are
 * there as fast as their requests bear. Additive increase, multiplicative decrease, on the 99th
 * percentile of what clients' reads and writes take, against what they take while we are (nearly)
 * quiet. Never below the floor, so that the work always ends.
 *
 * | clients' p99 in the window        | then                                                 |
 * |-----------------------------------|------------------------------------------------------|
 * | (hardly any requests)             | no limit but the highest                             |
 * | not known without us, or long ago | the floor for a window: that is the base             |
 * | above base x 1.5                  | half the rate                                        |
 * | else                              | the rate grows by an eighth, 4 MiB/s at least        |
 *
 * It is asked before each region and evaluates itself then; it has no timer.
 */
export class ResyncThrottle {
  private readonly clock: Clock;
  private readonly window: StatsWindow | null;
  private rateLimits: RateLimits;
  /** Bytes a second just now. */
  private rate = Infinity;
  /** Where the rate goes on when a probe is over. */
  private rateAfterProbe: number;
  private areClientsActive = false;
  private isProbing = false;
  private baselineUs = 0;
  private windowsToProbe = 0;
  private windowStartMs: number;
  /** Bytes that may go out; negative: debts of a large region. */
  private creditBytes = 0;
  private creditUpdatedMs: number;

  constructor(clock: Clock, clientStats: IoStats | null, limits: RateLimits = DEFAULT_RESYNC_RATE) {
    this.clock = clock;
    this.window = clientStats === null ? null : new StatsWindow(clientStats);
    this.rateLimits = limits;
    this.rateAfterProbe = limits.min;
    this.windowStartMs = clock.nowMs();
    this.creditUpdatedMs = this.windowStartMs;
  }

  get limits(): RateLimits {
    return this.rateLimits;
  }

  /** Bytes a second; Infinity: no limit. */
  get bytesPerSecond(): number {
    return this.clamp(this.rate);
  }

  /** Regions that may be under way at once. */
  get queueDepth(): number {
    return this.areClientsActive ? BUSY_QUEUE_DEPTH : IDLE_QUEUE_DEPTH;
  }

  setLimits(limits: RateLimits): void {
    this.rateLimits = limits;
  }

  /** After a rest: what clients' requests took meanwhile says nothing about us. */
  reset(): void {
    this.window?.restart();
    this.windowStartMs = this.clock.nowMs();
    this.creditUpdatedMs = this.windowStartMs;
    this.creditBytes = 0;
  }

  /** 0: go, the bytes are booked. Else: ask again after so many milliseconds. */
  reserve(bytes: number): number {
    const nowMs = this.clock.nowMs();
    this.evaluateWindow(nowMs);
    const rate = this.bytesPerSecond;
    if (rate === Infinity) {
      this.creditBytes = 0;
      this.creditUpdatedMs = nowMs;
      return 0;
    }
    const earned = ((nowMs - this.creditUpdatedMs) * rate) / 1000;
    this.creditBytes = Math.min(this.creditBytes + earned, (rate * BURST_MS) / 1000);
    this.creditUpdatedMs = nowMs;
    if (this.creditBytes < 0)
      return Math.min(MAX_PAUSE_MS, Math.max(1, (-this.creditBytes * 1000) / rate));
    this.creditBytes -= bytes;
    return 0;
  }

  /** Bytes that are moved only now: `book` was asked before anybody knew how many. */
  charge(bytes: number): void {
    if (this.bytesPerSecond !== Infinity) this.creditBytes -= bytes;
  }

  private evaluateWindow(nowMs: number): void {
    const { window } = this;
    if (window === null) return;
    const ageMs = nowMs - this.windowStartMs;
    const isFull = ageMs >= WINDOW_MIN_MS && window.requests >= WINDOW_REQUESTS;
    if (!isFull && ageMs < WINDOW_MAX_MS) {
      // Nobody was there, now somebody is: hold back at once, not after a second.
      if (!this.areClientsActive && window.requests >= IDLE_REQUESTS) this.startProbe(nowMs);
      return;
    }
    if (window.requests < IDLE_REQUESTS) {
      this.areClientsActive = false;
      this.isProbing = false;
      this.rate = Infinity;
    } else this.adjustRate(window.quantileUs(QUANTILE));
    window.restart();
    this.windowStartMs = nowMs;
  }

  /** The first requests after a quiet time: a window at the floor says what they take without us. */
  private startProbe(nowMs: number): void {
    this.areClientsActive = true;
    this.isProbing = true;
    this.rate = 0;
    this.window?.restart();
    this.windowStartMs = nowMs;
  }

  private adjustRate(p99Us: number): void {
    this.areClientsActive = true;
    if (this.isProbing) {
      this.isProbing = false;
      this.baselineUs = p99Us;
      this.windowsToProbe = WINDOWS_PER_PROBE;
      this.rate = this.rateAfterProbe;
      return;
    }
    if (p99Us > this.baselineUs * LATENCY_TOLERANCE + SLACK_US) this.rate = this.bytesPerSecond / 2;
    else this.rate = this.bytesPerSecond + Math.max(MIN_RATE_STEP, this.bytesPerSecond / 8);
    this.windowsToProbe -= 1;
    if (this.windowsToProbe > 0) return;
    this.rateAfterProbe = this.clamp(this.rate);
    this.isProbing = true;
    this.rate = 0;
  }

  private clamp(rate: number): number {
    return Math.min(this.rateLimits.max, Math.max(this.rateLimits.min, rate));
  }
}
