/** A region in memory: where its mark is on its way to the log, and what it says there. */
export const DIRTY_STATE = {
  /** Never written; in the log too. */
  NEVER_WRITTEN: 0,
  /** Not written since it was cleaned; in the log too. */
  CLEAN: 1,
  /** Dirty in the log, on all active legs: data may go out. */
  DIRTY: 2,
  /** To be dirty in the log; it may be already. */
  SET_PENDING: 3,
  /** The write that makes it dirty in the log is under way. */
  SETTING: 4,
  /** The write that makes it clean in the log is under way. */
  CLEARING: 5,
  /** As CLEANING, for a region that was marked ahead and then never written. */
  CLEARING_UNWRITTEN: 6,
} as const;

/** Written since it was marked, and not yet idle for as many turns of the cleaner. */
const WRITTEN_FLAG = 0x80;
const IDLE_TICKS = 3;

/**
 * The one question a write asks of the log. For a set without a log it is always yes; for one with
 * a log it is one byte a region, and a byte stored: when it was written last.
 */
export class RegionDirtyState {
  readonly isEnabled: boolean;
  readonly states: Uint8Array;
  /** For each region WRITTEN, and the turns left until it counts as idle. */
  private readonly activity: Uint8Array;

  constructor(regions: number) {
    this.isEnabled = regions > 0;
    this.states = new Uint8Array(regions);
    this.activity = new Uint8Array(regions);
  }

  /** True: data may go to first..last now. */
  tryBeginWrite(first: number, last: number): boolean {
    if (!this.isEnabled) return true;
    for (let region = first; region <= last; region += 1) {
      if (this.states[region] !== DIRTY_STATE.DIRTY) return false;
    }
    for (let region = first; region <= last; region += 1)
      this.activity[region] = WRITTEN_FLAG | IDLE_TICKS;
    return true;
  }

  /** Written since the last turn of the cleaner. */
  wasWrittenThisTick(region: number): boolean {
    return this.activity[region] === (WRITTEN_FLAG | IDLE_TICKS);
  }

  /** A turn of the cleaner has come for the region. True: it has been idle for long enough. */
  advanceIdle(region: number): boolean {
    const ticksLeft = this.activity[region]! & ~WRITTEN_FLAG;
    if (ticksLeft === 0) return true;
    this.activity[region]! -= 1;
    return ticksLeft === 1;
  }

  isIdle(region: number): boolean {
    return (this.activity[region]! & ~WRITTEN_FLAG) === 0;
  }

  wasWritten(region: number): boolean {
    return (this.activity[region]! & WRITTEN_FLAG) !== 0;
  }

  resetActivity(region: number): void {
    this.activity[region] = 0;
  }
}
