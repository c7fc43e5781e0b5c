/*
 * The in-memory state of each region in the write-intent bitmap of a RAID 1 mirror.
 *
 * A region must be marked as dirty on disk before data is written to it, so that a resync after a
 * crash knows where the legs may differ. write-intent.ts changes the states.
 */

import { assert } from '../../base/assert.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';

/**
 * The state of a region, including changes that have not reached the disk yet. The order matters: a
 * region in state DIRTY or above may be dirty on disk.
 */
export const DIRTY_STATE = {
  /** The on-disk bitmap shows the region as clean or as never written. */
  CLEAN: 0,
  /**
   * The region is dirty on disk, on every leg that receives writes. Only this state allows data to
   * be written.
   */
  DIRTY: 1,
  /**
   * The region needs a bitmap write before data may be written. The region may or may not be dirty
   * on disk already.
   */
  SET_PENDING: 2,
  /**
   * The bitmap write that marks the region as dirty is in flight. The region can also stay in this
   * state after that write, until a pending superblock update is durable. For example, if leg B
   * fails and only leg A stores the mark, the superblock must first record that B has failed.
   * Otherwise a restart could trust B's bitmap, in which the region is still clean.
   */
  SETTING: 3,
  /** The bitmap write that marks the region as clean is queued or in flight. */
  CLEARING: 4,
} as const;

/** The flag in a region's `activity` byte which says that the region may ever have been written. */
const EVER_WRITTEN = 0x80;
/** The flag in a region's `activity` byte which says that it was written during the current tick. */
const WRITTEN_THIS_TICK = 0x40;
/**
 * The mask and the maximum of the countdown in a region's `activity` byte. The countdown is
 * COUNTDOWN minus the number of ticks that have ended since the last write, and stops at 0. A write
 * during the current tick does not change the countdown until that tick ends.
 */
const COUNTDOWN = 0x3f;

/**
 * Tells the write path whether a range is already dirty, and tracks how recently each region was
 * written. This takes two bytes per region. A read-only mirror of plain images passes no
 * regions, and all writes may then proceed at once.
 */
export class RegionDirtyState {
  readonly isEnabled: boolean;
  states: Uint8Array;
  /** The number of regions that may be dirty on disk, and would need a resync after a crash. */
  dirtyCount = 0;
  /** For each region, EVER_WRITTEN, WRITTEN_THIS_TICK and the countdown. */
  private activity: Uint8Array;

  /** `storedStates` has the REGION_STATE of each region, as read at startup. */
  constructor(storedStates: Uint8Array) {
    this.isEnabled = storedStates.length > 0;
    this.states = new Uint8Array(storedStates.length);
    this.activity = new Uint8Array(storedStates.length);
    for (let region = 0; region < storedStates.length; region += 1) {
      if (storedStates[region] !== REGION_STATE.NEVER_WRITTEN) this.activity[region] = EVER_WRITTEN;
      // A region that starts as dirty needs a bitmap write. The stored states combine the bitmaps
      // of all legs, so the region may be marked on only some of the legs.
      if (storedStates[region] === REGION_STATE.DIRTY) this.requestMark(region);
    }
  }

  /** Resizes the bitmap. The regions from `firstAdded` on start as dirty, but unwritten. */
  resize(regions: number, firstAdded: number): void {
    const { states, activity } = this;
    for (let region = regions; region < states.length; region += 1)
      if (states[region] !== DIRTY_STATE.CLEAN) this.dirtyCount -= 1;
    /* eslint-disable no-restricted-syntax -- runs only while a mirror is resized */
    this.states = new Uint8Array(regions);
    this.states.set(states.subarray(0, regions));
    this.activity = new Uint8Array(regions);
    this.activity.set(activity.subarray(0, regions));
    /* eslint-enable no-restricted-syntax -- the rest is the hot path */
    for (let region = firstAdded; region < regions; region += 1) this.requestMark(region);
  }

  requestMark(region: number): void {
    if (this.states[region] === DIRTY_STATE.CLEAN) this.dirtyCount += 1;
    this.states[region] = DIRTY_STATE.SET_PENDING;
  }

  /** Restarts the region's idle countdown, without counting the region as written. */
  touch(region: number): void {
    this.activity[region]! |= WRITTEN_THIS_TICK;
  }

  /** Counts the regions `first` to `last` (inclusive) as written. */
  recordWrite(first: number, last: number): void {
    for (let region = first; region <= last; region += 1)
      this.activity[region]! |= EVER_WRITTEN | WRITTEN_THIS_TICK;
  }

  isWritable(region: number): boolean {
    return !this.isEnabled || this.states[region] === DIRTY_STATE.DIRTY;
  }

  isCleanOrClearing(region: number): boolean {
    const state = this.states[region];
    return state === DIRTY_STATE.CLEAN || state === DIRTY_STATE.CLEARING;
  }

  isBeingMarked(region: number): boolean {
    const state = this.states[region];
    return state === DIRTY_STATE.SET_PENDING || state === DIRTY_STATE.SETTING;
  }

  finishClearing(region: number): void {
    assert(
      this.states[region] === DIRTY_STATE.CLEARING,
      'D3: cleared a region that is needed again',
    );
    assert(this.dirtyCount > 0, 'the number of dirty regions would become negative');
    this.dirtyCount -= 1;
    this.states[region] = DIRTY_STATE.CLEAN;
  }

  /**
   * Returns true if the regions `first` to `last` (inclusive) are all in state DIRTY. In that case
   * the method also records the write and restarts the regions' idle countdown. If the result is
   * false, nothing has changed, and the caller must have the regions marked as dirty before
   * writing. Always returns true if the legs are plain images.
   */
  tryBeginWrite(first: number, last: number): boolean {
    if (!this.isEnabled) return true;
    for (let region = first; region <= last; region += 1) {
      if (this.states[region] !== DIRTY_STATE.DIRTY) return false;
    }
    this.recordWrite(first, last);
    return true;
  }

  /**
   * Returns true if no write to the region has ever begun. This is independent of the region's
   * state, because most regions of a large dirty area may not be written at all. Always returns
   * false if the legs are plain images.
   */
  isNeverWritten(region: number): boolean {
    return this.isEnabled && (this.activity[region]! & EVER_WRITTEN) === 0;
  }

  /**
   * Returns true if `idleTicks` ticks have ended since the last write to the regions from `first`
   * up to `end` (exclusive), or if they have had no write at all.
   */
  isIdle(first: number, end: number, idleTicks: number): boolean {
    for (let region = first; region < end; region += 1) {
      if ((this.activity[region]! & ~EVER_WRITTEN) > COUNTDOWN - idleTicks) return false;
    }
    return true;
  }

  /**
   * Returns the number of aligned runs of `areaRegions` regions that were written during the
   * current tick, after `idleTicks` or more ticks without a write.
   */
  countReactivatedAreas(areaRegions: number, idleTicks: number): number {
    const { activity } = this;
    let count = 0;
    for (let first = 0; first < activity.length; first += areaRegions) {
      const end = Math.min(activity.length, first + areaRegions);
      let flags = 0;
      let region = first;
      for (; region < end && (activity[region]! & COUNTDOWN) <= COUNTDOWN - idleTicks; region += 1)
        flags |= activity[region]!;
      if (region === end && (flags & WRITTEN_THIS_TICK) !== 0) count += 1;
    }
    return count;
  }

  /** Ends the current tick, and returns true if any region was written during that tick. */
  advanceTick(): boolean {
    const { activity } = this;
    let hasWrites = false;
    for (let region = 0; region < activity.length; region += 1) {
      const value = activity[region]!;
      if ((value & ~EVER_WRITTEN) === 0) continue;
      const isWritten = (value & WRITTEN_THIS_TICK) !== 0;
      hasWrites ||= isWritten;
      activity[region] = (isWritten ? (value & EVER_WRITTEN) | COUNTDOWN : value) - 1;
    }
    return hasWrites;
  }
}
