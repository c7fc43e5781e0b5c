/*
 * The in-memory state of each region in the write-intent bitmap of a RAID 1 mirror.
 *
 * A region is the fixed-size range that one bitmap entry covers. A region must be marked as dirty
 * on disk before data is written to it, so that a resync after a crash knows where the legs (the
 * copies) may differ. write-intent.ts changes the states. The cleaner (lazy-clear.ts) is a periodic
 * task that marks regions as clean again once they have been idle for a few of its timer ticks.
 */

/**
 * The state of a region, including changes that have not reached the disk yet. The first three
 * values equal those of the on-disk format. The order matters: a region in state DIRTY or above may
 * be dirty on disk.
 */
export const DIRTY_STATE = {
  /** The region has never been written, and the on-disk bitmap says so. */
  NEVER_WRITTEN: 0,
  /** The region is clean on disk and has not been written since. */
  CLEAN: 1,
  /**
   * The region is dirty on disk, on every leg that receives writes. Only this state allows data to
   * be written.
   */
  DIRTY: 2,
  /**
   * The region needs a bitmap write before data may be written. The region may or may not be dirty
   * on disk already.
   */
  SET_PENDING: 3,
  /**
   * The bitmap write that marks the region as dirty is in flight. The region can also stay in this
   * state after that write, until a pending superblock update is durable. For example, if leg B
   * fails and only leg A stores the mark, the superblock must first record that B has failed.
   * Otherwise a restart could trust B's bitmap, in which the region is still clean.
   */
  SETTING: 4,
  /** The bitmap write that marks the region as clean is queued or in flight. */
  CLEARING: 5,
  /**
   * Like CLEARING, for a region that was marked in anticipation of a write that never came. The
   * region returns to NEVER_WRITTEN.
   */
  CLEARING_UNWRITTEN: 6,
} as const;

/**
 * The flag in a region's `activity` byte that a write sets. The flag is cleared when the region
 * becomes clean.
 */
const WRITTEN_FLAG = 0x80;
/** The number of cleaner ticks without a write after which a region counts as idle. */
const IDLE_TICKS = 3;

/**
 * Tells the write path whether a range is already dirty, and tracks how recently each region was
 * written. This takes two bytes per region. A mirror without a persistent bitmap passes 0 for
 * `regions`, and all writes may then proceed at once.
 */
export class RegionDirtyState {
  readonly isEnabled: boolean;
  /** The DIRTY_STATE of each region. */
  readonly states: Uint8Array;
  /**
   * For each region, WRITTEN_FLAG combined with the number of ticks left until the region is idle.
   */
  private readonly activity: Uint8Array;

  constructor(regions: number) {
    this.isEnabled = regions > 0;
    this.states = new Uint8Array(regions);
    this.activity = new Uint8Array(regions);
  }

  /**
   * Returns true if the regions `first` to `last` (inclusive) are all in state DIRTY. In that case
   * the method also records the write and restarts the regions' idle countdown. If the result is
   * false, nothing has changed, and the caller must have the regions marked as dirty before
   * writing. Always returns true if the mirror has no persistent bitmap.
   */
  tryBeginWrite(first: number, last: number): boolean {
    if (!this.isEnabled) return true;
    for (let region = first; region <= last; region += 1) {
      if (this.states[region] !== DIRTY_STATE.DIRTY) return false;
    }
    for (let region = first; region <= last; region += 1)
      this.activity[region] = WRITTEN_FLAG | IDLE_TICKS;
    return true;
  }

  /** Returns true if the region has been written since the last `advanceIdle`. */
  wasWrittenThisTick(region: number): boolean {
    return this.activity[region] === (WRITTEN_FLAG | IDLE_TICKS);
  }

  /** Counts one cleaner tick for the region, and returns true if the region is now idle. */
  advanceIdle(region: number): boolean {
    const ticksLeft = this.activity[region]! & ~WRITTEN_FLAG;
    if (ticksLeft === 0) return true;
    this.activity[region]! -= 1;
    return ticksLeft === 1;
  }

  /** Returns true if the region has had no write for IDLE_TICKS cleaner ticks, or none at all. */
  isIdle(region: number): boolean {
    return (this.activity[region]! & ~WRITTEN_FLAG) === 0;
  }

  /** Returns true if the region has been written since the last `resetActivity`. */
  wasWritten(region: number): boolean {
    return (this.activity[region]! & WRITTEN_FLAG) !== 0;
  }

  /** Forgets the region's writes, after the region has become clean on disk. */
  resetActivity(region: number): void {
    this.activity[region] = 0;
  }
}
