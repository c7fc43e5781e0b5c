/*
 * Leaves a trace of each client flush on the legs, so that the next start can tell which leg is newer.
 *
 * A database can rewrite the same dirty regions for hours. If one disk then loses its last two seconds in
 * a power cut, although they were flushed, both legs have the same superblock and the same dirty regions,
 * and the older data even matches its checksums. Every bitmap sector has a sequence number, however
 * (../format.md). Soon after a FLUSH or FUA write, the mirror therefore rewrites one block of the bitmap,
 * the "marker". No request waits for that write.
 *
 * A marker is written twice in a row. A leg that lacks only one bitmap write may have been interrupted by the
 * power cut, and has to stay in sync. A leg that lacks both had reported the first as durable, because the
 * second would not have started otherwise.
 */

import type { Clock, Timer } from '../../base/ports.ts';

/** The number of bitmap writes that make up one marker. */
export const WRITES_PER_MARKER = 2;
/** The pause after a bitmap write, in multiples of its duration. Markers thus take 4% of a disk's time. */
const PAUSE_FACTOR = 50;
/** The limits of that pause, as fractions of the cleaner's delay: 0.2 and 1 second by default. */
const MIN_PAUSE = 1 / 25;
const MAX_PAUSE = 1 / 5;

/**
 * Returns true if the in-sync leg in `slot` lacks a bitmap write that it has reported as durable. A crash can
 * interrupt only the last write. A damaged bitmap is evidence neither for nor against a leg.
 * @param sequenceBySlot see `MergedBitmap.sequenceBySlot`
 */
export function hasLostBitmapWrite(
  slot: number,
  sequenceBySlot: ReadonlyMap<number, number>,
): boolean {
  const own = sequenceBySlot.get(slot);
  return own !== undefined && Math.max(...sequenceBySlot.values()) - own > 1;
}

/** Decides when a marker is due. */
export class SyncMarker {
  /** The duration of the latest bitmap write of any kind. */
  lastDurationMs = 0;
  private readonly clock: Clock;
  private readonly cleanAfterMs: number;
  private readonly write: () => void;
  private timer: Timer | null = null;
  private lastStartMs = 0;

  constructor(clock: Clock, cleanAfterMs: number, write: () => void) {
    this.clock = clock;
    this.cleanAfterMs = cleanAfterMs;
    this.write = write;
  }

  get isArmed(): boolean {
    return this.timer !== null;
  }

  /** Arranges for a marker, unless one is scheduled already. */
  schedule(): void {
    this.timer ??= this.clock.after(this.computeDelayMs(), this.onDue);
  }

  cancel(): void {
    this.timer?.cancel();
    this.timer = null;
  }

  /** Notes a bitmap write of any kind, which starts the next pause. */
  onBitmapWriteStarted(): void {
    this.lastStartMs = this.clock.nowMs();
  }

  onBitmapWriteDone(): void {
    this.lastDurationMs = this.clock.nowMs() - this.lastStartMs;
  }

  private computeDelayMs(): number {
    const { cleanAfterMs } = this;
    const wantedMs = Math.max(MIN_PAUSE * cleanAfterMs, PAUSE_FACTOR * this.lastDurationMs);
    const pauseMs = Math.min(MAX_PAUSE * cleanAfterMs, wantedMs);
    return Math.max(0, this.lastStartMs + pauseMs - this.clock.nowMs());
  }

  private readonly onDue = (): void => {
    this.timer = null;
    this.write();
  };
}
