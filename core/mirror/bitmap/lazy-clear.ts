import { ERRNO } from '../../base/errno.ts';
import { STATES_PER_SECTOR } from '../format/layout.ts';
import { RegionBitset } from './bitset.ts';
import type { BitmapStore } from './store.ts';
import { DIRTY_STATE, type RegionDirtyState } from './dirty-state.ts';
import type { Mirror } from '../state.ts';
import { IDLE_TICKS, type IdleTask } from './idle-timer.ts';

/** The region log, for its cleaner. */
interface CleanableLog {
  readonly store: BitmapStore | null;
  readonly dirtyState: RegionDirtyState;
  readonly isOnLegs: boolean;
  /** Regions that would be in doubt after a crash now. */
  readonly dirtyCount: number;
  beginClean(region: number): void;
  /** Blocks are written, with lack bits that are gone cleared. */
  clear(blocks: RegionBitset, done: (errno: number) => void): void;
}

/** While clients write there is a new superblock every so many turns: 10 s. */
const REFRESH_TICKS = 2 * IDLE_TICKS;

/**
 * Takes marks back, long after: regions in whose neighbourhood nothing has been written for a while.
 *
 *   save checksums -> flush the set -> choose what is quiet, flushed, not in doubt -> raise the generation, durably ->
 *   it is the cleared generation, durably -> lack bits of legs that are out -> clean
 *
 * Two superblocks, not one: a leg that missed the first still has a generation at which nothing had
 * been cleared, so it comes back by a delta (D1). Nothing a client waits for stands behind them.
 *
 * A client that never pauses would keep one superblock for hours, and a leg put back from a copy made
 * meanwhile would look like the others. So its superblock is renewed.
 */
export class BitmapCleaner implements IdleTask {
  private readonly mirror: Mirror;
  private readonly dirtyLog: CleanableLog;
  private ticksSinceRefresh = 0;
  private hasRecentWrites = false;

  constructor(mirror: Mirror, dirtyLog: CleanableLog) {
    this.mirror = mirror;
    this.dirtyLog = dirtyLog;
  }

  get hasWork(): boolean {
    const isResyncing = this.mirror.legs.some((leg) => leg.state === 'resyncing');
    if (isResyncing || this.dirtyLog.dirtyCount > 0 || this.findChangedOutOfSyncBlocks().count > 0)
      return true;
    return this.mirror.checksums?.hasWork === true;
  }

  tick(): boolean {
    const hasCleanableGroup = this.ageDirtyRegions();
    this.ticksSinceRefresh += 1;
    if (this.hasRecentWrites && this.ticksSinceRefresh >= REFRESH_TICKS) this.refreshSuperblock();
    return (
      hasCleanableGroup ||
      this.findChangedOutOfSyncBlocks().count > 0 ||
      this.mirror.checksums?.hasWork === true
    );
  }

  /** The same with a higher sequence, on every leg: one without it was put back (assemble.ts). */
  refreshSuperblock(): void {
    this.ticksSinceRefresh = 0;
    this.hasRecentWrites = false;
    if (!this.dirtyLog.isOnLegs || this.mirror.hasLostWrites()) return;
    this.mirror.updateQueue.requestBackgroundUpdate({
      requiredVersion: 0,
      onCommitted: () => undefined,
    });
  }

  /**
   * Every dirty region is one turn closer to idle. True: there is a group where all are, and one of them
   * can be cleaned when it is flushed. Else a region that nobody can settle would be flushed for ever.
   */
  private ageDirtyRegions(): boolean {
    const { states } = this.dirtyLog.dirtyState;
    let hasCleanableGroup = false;
    for (let first = 0; first < this.mirror.regions; first += STATES_PER_SECTOR) {
      const end = Math.min(this.mirror.regions, first + STATES_PER_SECTOR);
      let dirtyCount = 0;
      let idleCount = 0;
      let cleanableCount = 0;
      for (let region = first; region < end; region += 1) {
        if ((states[region] ?? 0) < DIRTY_STATE.DIRTY) continue;
        dirtyCount += 1;
        if (this.dirtyLog.dirtyState.wasWrittenThisTick(region)) this.hasRecentWrites = true;
        if (this.dirtyLog.dirtyState.advanceIdle(region)) idleCount += 1;
        if (this.isCleanableAfterFlush(region)) cleanableCount += 1;
      }
      if (cleanableCount > 0 && idleCount === dirtyCount) hasCleanableGroup = true;
    }
    return hasCleanableGroup;
  }

  runPass(isFinal: boolean, done: (errno: number) => void): void {
    const { checksums } = this.mirror;
    const isIdle = (region: number): boolean => isFinal || this.dirtyLog.dirtyState.isIdle(region);
    if (checksums === null) this.flushAndClean(isFinal, done);
    else checksums.save(isIdle, () => this.flushAndClean(isFinal, done));
  }

  private flushAndClean(isFinal: boolean, done: (errno: number) => void): void {
    this.mirror.flush((errno) => {
      if (errno !== ERRNO.OK) {
        done(errno);
        return;
      }
      this.mirror.checksums?.onFlushed();
      const selected = this.selectCleanableRegions(isFinal);
      if (selected.count === 0 && this.findChangedOutOfSyncBlocks().count === 0) {
        done(ERRNO.OK);
        return;
      }
      this.mirror.advanceClearedGeneration((commitErrno) => {
        if (commitErrno !== ERRNO.OK) done(commitErrno);
        else this.writeOutOfSyncChanges(selected, isFinal, done);
      });
    });
  }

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

  private clearDirtyBits(
    selected: RegionBitset,
    isFinal: boolean,
    done: (errno: number) => void,
  ): void {
    const { store } = this.dirtyLog;
    const blocks = new RegionBitset(store?.blockCount ?? 1);
    for (let region = selected.next(0); region >= 0; region = selected.next(region + 1)) {
      if (!this.canClean(region, isFinal)) continue;
      this.dirtyLog.beginClean(region);
      const block = store?.regionToBlock(region) ?? 0;
      blocks.setRange(block, block);
    }
    this.dirtyLog.clear(blocks, done);
  }

  /** Whole groups only: where one region is busy its neighbours will be. */
  private selectCleanableRegions(isFinal: boolean): RegionBitset {
    const selected = new RegionBitset(this.mirror.regions);
    const { states } = this.dirtyLog.dirtyState;
    for (let first = 0; first < this.mirror.regions; first += STATES_PER_SECTOR) {
      const end = Math.min(this.mirror.regions, first + STATES_PER_SECTOR);
      let isGroupIdle = true;
      let hasDirty = false;
      for (let region = first; region < end && isGroupIdle; region += 1) {
        if ((states[region] ?? 0) < DIRTY_STATE.DIRTY) continue;
        hasDirty = true;
        isGroupIdle = isFinal || this.dirtyLog.dirtyState.isIdle(region);
      }
      // Of a million regions few are dirty, and clients wait.
      for (let region = first; region < end && isGroupIdle && hasDirty; region += 1) {
        if (this.canClean(region, isFinal)) selected.setRange(region, region);
      }
    }
    return selected;
  }

  /** On every active leg it holds the same, durably, and nobody is writing there. */
  private canClean(region: number, isFinal: boolean): boolean {
    const { mirror } = this;
    if (!isFinal && !this.dirtyLog.dirtyState.isIdle(region)) return false;
    if (!this.isCleanableAfterFlush(region) || mirror.checksums?.hasUnsaved(region) === true)
      return false;
    return !mirror.unflushed.test(region) && !mirror.flushingRegions.test(region);
  }

  /** But for a flush there is nothing that keeps the region from being clean. */
  private isCleanableAfterFlush(region: number): boolean {
    const { mirror } = this;
    const state = this.dirtyLog.dirtyState.states[region];
    if (state !== DIRTY_STATE.DIRTY && state !== DIRTY_STATE.SET_PENDING) return false;
    if (mirror.resync.hasLostWritesIn(region)) return false;
    return !mirror.pendingWrites.hasWrites(region) && !mirror.inconsistent.test(region);
  }

  private findChangedOutOfSyncBlocks(): RegionBitset {
    const blocks = new RegionBitset(this.dirtyLog.store?.blockCount ?? 1);
    this.dirtyLog.store?.addChangedOutOfSyncBlocks(blocks);
    return blocks;
  }
}
