/*
 * The cleaner of the write-intent bitmap: the background task that marks regions of a RAID 1 mirror
 * as clean again, several seconds after their last write. The delay saves a bitmap write whenever a
 * region is written again soon.
 *
 * Terms:
 *
 * - A block is the unit in which the bitmap is written.
 * - A tick is one period of `IdleTimer`, by default a third of 5 seconds. A region is idle after
 *   three ticks without a write, or more under load. Regions are cleaned in aligned runs, once the
 *   whole run is idle. area-policy.ts chooses both the delay and the length of the runs.
 *
 * One pass of the cleaner has these steps:
 *
 * 1. Wait until regions are idle.
 * 2. Flush all legs.
 * 3. Select the dirty regions that are idle, flushed and consistent, and have durable checksums.
 * 4. Store a new generation in the superblocks, and then store that number as the cleared
 *    generation.
 * 5. Write the changed out-of-sync bitmaps, so that the regions that an absent leg has missed stay
 *    recorded after their dirty bits are gone.
 * 6. Write the selected regions as clean.
 *
 * Step 4 lets the next start detect a leg that was restored from an old image. Such a leg has a
 * generation below the cleared generation and needs a full resync, because the bits of the writes
 * that it lacks may be gone (invariant D1). The step uses two superblock updates so that the
 * cleared generation rises only after the legs have stored the new generation. With a single
 * update, a crash between the writes to two legs would make the second leg look like an old image.
 * Client requests do not wait for these updates.
 */

import { ERRNO } from '../../base/errno.ts';
import type { AreaPolicy } from './area-policy.ts';
import { RegionBitset } from '../bitset.ts';
import type { BitmapStore } from './store.ts';
import { DIRTY_STATE, type RegionDirtyState } from './dirty-state.ts';
import type { BitmapContext } from '../state.ts';
import { IDLE_TICKS, type IdleTask } from './idle-timer.ts';

interface CleanableLog {
  readonly writableStore: BitmapStore;
  readonly dirtyState: RegionDirtyState;
  readonly areaPolicy: AreaPolicy;
  /** The number of regions that would need a resync if the daemon crashed now. */
  readonly dirtyCount: number;
  /** Makes the next write of the region's block store the region as clean. */
  beginClean(region: number): void;
  /** Writes the given blocks, and allows that write to clear out-of-sync bits on disk. */
  clear(blocks: RegionBitset, done: (errno: number) => void): void;
}

/**
 * While clients write, the superblock is rewritten (see `refreshSuperblock`) at intervals of this
 * many ticks, which is 10 seconds by default.
 */
const REFRESH_TICKS = 2 * IDLE_TICKS;
/**
 * A resync changes out-of-sync bits all the time, and each pass that stores them makes a hard disk seek
 * to its metadata several times. The next such pass therefore waits for this multiple of the duration
 * of the last one, but for no more than REFRESH_TICKS. After a crash, the unsaved progress is repeated.
 */
const PROGRESS_PAUSE_FACTOR = 25;

/**
 * Clears the dirty bits of idle regions, and refreshes the superblock while clients keep writing.
 */
export class BitmapCleaner implements IdleTask {
  private readonly mirror: BitmapContext;
  private readonly dirtyLog: CleanableLog;
  private ticksSinceRefresh = 0;
  private hasRecentWrites = false;
  private ticksSincePass = 0;
  /** The time before which a running resync does not cause a pass (PROGRESS_PAUSE_FACTOR). */
  private progressDueMs = 0;

  constructor(mirror: BitmapContext, dirtyLog: CleanableLog) {
    this.mirror = mirror;
    this.dirtyLog = dirtyLog;
  }

  get hasWork(): boolean {
    // Only ticks make enlarged areas shrink again.
    if (this.dirtyLog.areaPolicy.isEnlarged) return true;
    const isResyncing = this.mirror.legs.some((leg) => leg.state === 'resyncing');
    return (
      isResyncing || this.dirtyLog.dirtyCount > 0 || this.findChangedOutOfSyncBlocks().count > 0
    );
  }

  /**
   * Ages the dirty regions and refreshes the superblock if necessary. Returns true if a pass has
   * regions to clean, or out-of-sync bits to write.
   */
  tick(): boolean {
    const { areaPolicy, dirtyState } = this.dirtyLog;
    areaPolicy.endTick();
    if (dirtyState.advanceTick()) this.hasRecentWrites = true;
    this.ticksSinceRefresh += 1;
    this.ticksSincePass += 1;
    if (this.hasRecentWrites && this.ticksSinceRefresh >= REFRESH_TICKS) {
      this.refreshSuperblock();
      // Enlarged areas may never become idle, so run a pass for the sake of its flush. A leg that
      // fails must later receive every region that was written since the last flush.
      if (areaPolicy.isEnlarged) return true;
    }
    // Require a region that a flush would make cleanable. Otherwise a region that stays
    // inconsistent because its resync keeps failing would cause endless flushes.
    return (
      this.someIdleDirtyRegion(false, (region) => this.isCleanableAfterFlush(region)) ||
      (this.isProgressDue && this.findChangedOutOfSyncBlocks().count > 0)
    );
  }

  private get isProgressDue(): boolean {
    const { resync, clock } = this.mirror;
    return (
      !resync.isRunning ||
      this.ticksSincePass >= REFRESH_TICKS ||
      clock.nowMs() >= this.progressDueMs
    );
  }

  /**
   * Refreshes the superblock: requests a background write with a higher sequence number, without
   * checking the result. Also restarts the refresh interval. No write is requested if the metadata
   * is not on the legs, or while the mirror has lost writes.
   *
   * Under continuous writes nothing is cleaned, so the superblock would otherwise stay the same for
   * hours. Assembly (../assemble/select-superblock.ts) could then not recognize a leg that was
   * restored from an image taken during that time.
   */
  refreshSuperblock(): void {
    this.ticksSinceRefresh = 0;
    this.hasRecentWrites = false;
    if (this.mirror.regionStates.hasLostWrites()) return;
    this.mirror.updateQueue.requestBackgroundUpdate({
      requiredVersion: 0,
      onCommitted: () => undefined,
    });
  }

  /**
   * Calls `visit` for each dirty region whose whole run is idle, until `visit` returns true, and
   * returns whether that happened. A run with a recently written region is skipped, because the
   * neighbors of that region are likely to be written soon. With `isFinal`, all runs count as idle.
   */
  private someIdleDirtyRegion(isFinal: boolean, visit: (region: number) => boolean): boolean {
    const { dirtyState } = this.dirtyLog;
    const { states } = dirtyState;
    const { cleaningRegions, idleTicks } = this.dirtyLog.areaPolicy;
    for (let first = 0; first < states.length; first += cleaningRegions) {
      const end = Math.min(states.length, first + cleaningRegions);
      if (!isFinal && !dirtyState.isIdle(first, end, idleTicks)) continue;
      for (let region = first; region < end; region += 1) {
        if (states[region] !== DIRTY_STATE.CLEAN && visit(region)) return true;
      }
    }
    return false;
  }

  /**
   * Runs the steps that the file header lists, and calls `done` with 0 or an errno. The final pass,
   * when the mirror stops or pauses, treats all regions as idle.
   */
  runPass(isFinal: boolean, done: (errno: number) => void): void {
    const { clock } = this.mirror;
    const startMs = clock.nowMs();
    this.ticksSincePass = 0;
    this.flushAndClean(isFinal, (errno) => {
      this.progressDueMs = clock.nowMs() + PROGRESS_PAUSE_FACTOR * (clock.nowMs() - startMs);
      done(errno);
    });
  }

  /** Performs steps 2 to 4, and continues with step 5. */
  private flushAndClean(isFinal: boolean, done: (errno: number) => void): void {
    this.mirror.flush((errno) => {
      if (errno !== ERRNO.OK) {
        done(errno);
        return;
      }
      const selected = this.selectCleanableRegions(isFinal);
      if (selected.count === 0 && this.findChangedOutOfSyncBlocks().count === 0) {
        done(ERRNO.OK);
        return;
      }
      this.mirror.updateQueue.advanceClearedGeneration((commitErrno) => {
        if (commitErrno !== ERRNO.OK) done(commitErrno);
        else this.writeOutOfSyncChanges(selected, isFinal, done);
      });
    });
  }

  /** Performs step 5, and then continues with step 6. */
  private writeOutOfSyncChanges(
    selected: RegionBitset,
    isFinal: boolean,
    done: (errno: number) => void,
  ): void {
    this.dirtyLog.clear(this.findChangedOutOfSyncBlocks(), (errno) => {
      if (errno !== ERRNO.OK) done(errno);
      else this.clearDirtyBits(selected, isFinal, done);
    });
  }

  /**
   * Performs step 6. Each region is checked again, because a client may have written to it since
   * its selection.
   */
  private clearDirtyBits(
    selected: RegionBitset,
    isFinal: boolean,
    done: (errno: number) => void,
  ): void {
    const store = this.dirtyLog.writableStore;
    const blocks = new RegionBitset(store.blockCount);
    for (let region = selected.next(0); region >= 0; region = selected.next(region + 1)) {
      if (!this.canClean(region, isFinal)) continue;
      this.dirtyLog.beginClean(region);
      const block = store.regionToBlock(region);
      blocks.setRange(block, block);
    }
    this.dirtyLog.clear(blocks, done);
  }

  private selectCleanableRegions(isFinal: boolean): RegionBitset {
    const selected = new RegionBitset(this.mirror.regions);
    this.someIdleDirtyRegion(isFinal, (region) => {
      if (this.canClean(region, isFinal)) selected.setRange(region, region);
      return false;
    });
    return selected;
  }

  private isIdle(region: number): boolean {
    const { dirtyState, areaPolicy } = this.dirtyLog;
    return dirtyState.isIdle(region, region + 1, areaPolicy.idleTicks);
  }

  /**
   * Returns true if the region is dirty and idle, and its data and checksums are durable and
   * identical on all in-sync legs. With `isFinal`, the region need not be idle.
   */
  private canClean(region: number, isFinal: boolean): boolean {
    const { mirror } = this;
    if (!isFinal && !this.isIdle(region)) return false;
    if (!this.isCleanableAfterFlush(region) || mirror.checksums?.hasUnsaved(region) === true)
      return false;
    return !mirror.regionStates.isUnflushed(region);
  }

  private isCleanableAfterFlush(region: number): boolean {
    const { mirror } = this;
    const state = this.dirtyLog.dirtyState.states[region];
    if (state !== DIRTY_STATE.DIRTY && state !== DIRTY_STATE.SET_PENDING) return false;
    if (mirror.regionStates.hasLostWritesIn(region)) return false;
    if (mirror.checksums?.hasUnwritten(region) === true) return false;
    return (
      !mirror.pendingWrites.hasWrites(region) && !mirror.regionStates.inconsistent.test(region)
    );
  }

  private findChangedOutOfSyncBlocks(): RegionBitset {
    const blocks = new RegionBitset(this.dirtyLog.writableStore.blockCount);
    this.dirtyLog.writableStore.addChangedOutOfSyncBlocks(blocks);
    return blocks;
  }
}
