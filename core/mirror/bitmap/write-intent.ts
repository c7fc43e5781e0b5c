import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { BlockDevice } from '../../block/device.ts';
import { IdleFlush } from './idle-flush.ts';
import { STATES_PER_SECTOR } from '../format/layout.ts';
import { RegionBitset } from './bitset.ts';
import type { DirtyLogOptions, BitmapStore } from './store.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';
import { DIRTY_STATE, RegionDirtyState } from './dirty-state.ts';
import { BitmapCleaner } from './lazy-clear.ts';
import type { Mirror, DirtyBitWaiter } from '../state.ts';
import { IdleTimer } from './idle-timer.ts';

/** Somebody who waits until certain blocks have been written. */
interface Barrier {
  readonly remainingBlocks: RegionBitset;
  /** The number of the write under way when it came: that one does not count. */
  readonly afterWriteCount: number;
  readonly done: (errno: number) => void;
}

/** Most blocks of one write. */
const MAX_BATCH_BLOCKS = 32;
/** From the n-th mark of a group within a burst on, so many of its regions are marked with it. */
const PREMARK_SPANS = [1, 1, 4, 16, 64, 256, STATES_PER_SECTOR] as const;
/** A burst from here on marks what was never written, too. */
const PREMARK_UNWRITTEN_LEVEL = 3;

/**
 * Which regions may differ between members after a crash: a region is marked in the log, on all
 * active legs, before data goes to it, and cleaned long after. One write of the log is under way at
 * a time; marks that come meanwhile go together in the next.
 */
export class DirtyLog {
  readonly dirtyState: RegionDirtyState;
  readonly store: BitmapStore | null;
  /** Writes of the log so far: for the one who counts what it costs. */
  writeCount = 0;
  private readonly mirror: Mirror;
  private readonly zeroed: boolean;
  private readonly idleTimer: IdleTimer;
  /** Of a set without a log. */
  private readonly idleFlush: IdleFlush | null;
  private readonly waiters = new Ring<DirtyBitWaiter>(64);
  /** Blocks to be written. */
  private readonly pendingBlocks: RegionBitset;
  /**
   * Marked on all active legs, while it is not durable that some member has left: that one may be
   * believed again and started alone, and its map says nothing of them. They stay WRITING till then.
   */
  private readonly awaitingCommit: RegionBitset;
  private isAwaitingCommit = false;
  /** Regions marked ahead of any write, which were never written before. */
  private readonly premarked: RegionBitset;
  /** Marks a group of regions has asked for since it was last clean. */
  private readonly burstLevels: Uint8Array;
  private barriers: Barrier[] = [];
  private inFlightBlocks: readonly number[] = [];
  private isWriting = false;
  private mayClear = false;
  private cursor = 0;
  private onIdle: (() => void) | null = null;

  constructor(mirror: Mirror, initial: DirtyLogOptions | null) {
    this.mirror = mirror;
    this.store = initial?.store ?? null;
    this.zeroed = initial?.zeroed ?? false;
    const regions = initial === null ? 0 : mirror.regions;
    this.dirtyState = new RegionDirtyState(regions);
    this.premarked = new RegionBitset(Math.max(1, regions));
    this.awaitingCommit = new RegionBitset(Math.max(1, regions));
    this.burstLevels = new Uint8Array(Math.ceil(regions / STATES_PER_SECTOR));
    this.pendingBlocks = new RegionBitset(this.store?.blockCount ?? 1);
    this.idleFlush = initial === null ? new IdleFlush(mirror) : null;
    const task = this.idleFlush ?? new BitmapCleaner(mirror, this);
    this.idleTimer = new IdleTimer(mirror, task, initial?.cleanAfterMs);
    if (initial === null) return;
    assert(
      initial.states.length === mirror.regions,
      'the bitmap has a different region count than the mirror',
    );
    for (let region = 0; region < regions; region += 1) {
      const state = initial.states[region];
      // What is dirty on some leg need not be so on all: it is marked anew.
      this.dirtyState.states[region] =
        state === REGION_STATE.DIRTY
          ? DIRTY_STATE.SET_PENDING
          : (state ?? DIRTY_STATE.NEVER_WRITTEN);
    }
  }

  get isOnLegs(): boolean {
    return this.store?.isOnLegs === true;
  }

  get storesOutOfSync(): boolean {
    return this.store?.keepsLacks === true;
  }

  /** Regions that would be in doubt after a crash now. */
  get dirtyCount(): number {
    let count = 0;
    for (const state of this.dirtyState.states) if (state >= DIRTY_STATE.DIRTY) count += 1;
    return count;
  }

  /** Only there can a write have been under way when the last run ended: the set has just begun. */
  addInitialDirtyTo(bits: RegionBitset): void {
    // By indexOf: an iterator takes 70 ms for the million regions of 1 TiB.
    const next = (from: number): number =>
      this.dirtyState.states.indexOf(DIRTY_STATE.SET_PENDING, from);
    for (let region = next(0); region >= 0; region = next(region + 1)) {
      bits.setRange(region, region);
    }
  }

  /** Nothing is on its way to the log. */
  get isIdle(): boolean {
    return !this.isWriting && this.barriers.length === 0 && this.waiters.length === 0;
  }

  /** The cleaner, or the flush of an idle set, will come by itself. */
  get isArmed(): boolean {
    return this.idleTimer.isArmed;
  }

  /** The set begins its life: all legs get the whole log as it is now. */
  start(): void {
    if (this.store === null) return;
    this.store.addUsedBlocks(this.pendingBlocks);
    this.idleTimer.arm();
    this.writeNext();
  }

  /** Cleans what can be, and no more for good. */
  stop(done: () => void): void {
    this.idleTimer.stop(done);
  }

  /** Suspended: nothing is cleaned any more. `done` when nothing is on its way to the log. */
  pause(done: () => void): void {
    this.idleTimer.pause(() => {
      if (this.isIdle) done();
      else this.onIdle = done;
    });
  }

  resume(): void {
    this.idleTimer.resume();
  }

  /** Something is on the legs that nobody has flushed yet. */
  onUnflushedWrite(): void {
    if (this.idleFlush === null) return;
    this.idleFlush.onWrite();
    this.idleTimer.arm();
  }

  /** The cleaner may have something to do: a leg has come, left, or been filled, or a scrub has found new sums. */
  scheduleCleaner(): void {
    if (this.store !== null) this.idleTimer.arm();
  }

  /** Starts the periodic test of legs that have all failed, with or without a bitmap. */
  scheduleProbe(): void {
    this.idleTimer.arm();
  }

  /** `waiter.marked` is called when its regions are, never from inside this call. */
  markDirty(waiter: DirtyBitWaiter): void {
    this.markRange(waiter.firstRegion, waiter.lastRegion, false);
    this.premarkNeighbors(waiter.firstRegion);
    this.waiters.push(waiter);
    this.idleTimer.arm();
    this.writeNext();
  }

  /** The whole log goes to all active legs; `done` when they have it. */
  rewriteAll(done: (errno: number) => void): void {
    if (this.store === null) {
      done(ERRNO.OK);
      return;
    }
    const used = new RegionBitset(this.pendingBlocks.total);
    this.store.addUsedBlocks(used);
    this.pendingBlocks.addAll(used);
    this.waitForBlocks(used, done);
  }

  /** The lack bits of these legs go to disk: a superblock will say that they count. */
  writeOutOfSyncBitmaps(slots: readonly number[], done: (errno: number) => void): void {
    const blocks = new RegionBitset(this.pendingBlocks.total);
    for (const slot of slots) this.store?.addOutOfSyncBlocks(slot, blocks);
    this.pendingBlocks.addAll(blocks);
    this.waitForBlocks(blocks, done);
  }

  /** The cleaner's: blocks are written, with lack bits that are gone cleared. */
  clear(blocks: RegionBitset, done: (errno: number) => void): void {
    this.pendingBlocks.addAll(blocks);
    this.mayClear = true;
    this.waitForBlocks(blocks, (errno) => {
      this.mayClear = false;
      done(errno);
    });
  }

  /** The cleaner's: the region goes clean in the log with the next `clear` of its block. */
  beginClean(region: number): void {
    const { states } = this.dirtyState;
    const isPremarkedOnly = this.premarked.test(region) && !this.dirtyState.wasWritten(region);
    states[region] = isPremarkedOnly ? DIRTY_STATE.CLEARING_UNWRITTEN : DIRTY_STATE.CLEARING;
  }

  /** Every member is known to read zeros all over the region: a leg that lacks it needs no source. */
  readsZeros(region: number): boolean {
    return this.zeroed && this.dirtyState.states[region] === DIRTY_STATE.NEVER_WRITTEN;
  }

  /** Why a device has no place for the log, as a sentence; null: it has, or needs none. */
  validateLegDevice(device: Pick<BlockDevice, 'sectors' | 'limits'>): string | null {
    return this.store?.legProblem?.(device, this.mirror.sectors) ?? null;
  }

  /** What the log says of a region when it is written now. */
  getRegionState(region: number): number {
    const state = this.dirtyState.states[region];
    if (state === DIRTY_STATE.NEVER_WRITTEN || state === DIRTY_STATE.CLEARING_UNWRITTEN)
      return REGION_STATE.NEVER_WRITTEN;
    const isClean = state === DIRTY_STATE.CLEAN || state === DIRTY_STATE.CLEARING;
    return isClean ? REGION_STATE.CLEAN : REGION_STATE.DIRTY;
  }

  private markRange(first: number, last: number, isPremark: boolean): void {
    const { states } = this.dirtyState;
    for (let region = first; region <= last; region += 1) {
      const state = states[region];
      if (state === DIRTY_STATE.DIRTY || state === DIRTY_STATE.SETTING) continue;
      const wasNeverWritten =
        state === DIRTY_STATE.NEVER_WRITTEN || state === DIRTY_STATE.CLEARING_UNWRITTEN;
      if (isPremark && wasNeverWritten) this.premarked.setRange(region, region);
      states[region] = DIRTY_STATE.SET_PENDING;
      this.queueRegionBlock(region);
    }
  }

  /** One region today is many tomorrow: a burst marks its surroundings, the more the longer it lasts. */
  private premarkNeighbors(region: number): void {
    const group = Math.floor(region / STATES_PER_SECTOR);
    const level = Math.min((this.burstLevels[group] ?? 0) + 1, PREMARK_SPANS.length - 1);
    this.burstLevels[group] = level;
    const span = PREMARK_SPANS[level] ?? 1;
    const start = group * STATES_PER_SECTOR;
    const first = start + Math.floor((region - start) / span) * span;
    const last = Math.min(first + span, start + STATES_PER_SECTOR, this.mirror.regions) - 1;
    const { states } = this.dirtyState;
    for (let neighbor = first; neighbor <= last; neighbor += 1) {
      const isNeverWritten = states[neighbor] === DIRTY_STATE.NEVER_WRITTEN;
      if (
        states[neighbor] === DIRTY_STATE.CLEAN ||
        (isNeverWritten && level >= PREMARK_UNWRITTEN_LEVEL)
      )
        this.markRange(neighbor, neighbor, true);
    }
  }

  private queueRegionBlock(region: number): void {
    const block = this.store?.regionToBlock(region) ?? 0;
    this.pendingBlocks.setRange(block, block);
  }

  private waitForBlocks(blocks: RegionBitset, done: (errno: number) => void): void {
    const remainingBlocks = new RegionBitset(blocks.total);
    remainingBlocks.addAll(blocks);
    if (remainingBlocks.count === 0) {
      this.mirror.loop.defer({ complete: () => done(ERRNO.OK) });
      return;
    }
    this.barriers.push({ remainingBlocks, afterWriteCount: this.writeCount, done });
    this.writeNext();
  }

  /** Takes the next blocks that are due, round and round, so that each has its turn. */
  private writeNext(): void {
    if (this.isWriting || this.store === null || this.pendingBlocks.count === 0) return;
    const blocks: number[] = [];
    while (blocks.length < MAX_BATCH_BLOCKS && this.pendingBlocks.count > 0) {
      let block = this.pendingBlocks.next(this.cursor);
      if (block < 0) block = this.pendingBlocks.next(0);
      this.pendingBlocks.clear(block);
      this.cursor = (block + 1) % this.pendingBlocks.total;
      blocks.push(block);
    }
    blocks.sort((a, b) => a - b);
    this.forEachRegion(blocks, (region) => {
      if (this.dirtyState.states[region] === DIRTY_STATE.SET_PENDING)
        this.dirtyState.states[region] = DIRTY_STATE.SETTING;
    });
    this.inFlightBlocks = blocks;
    this.isWriting = true;
    this.writeCount += 1;
    this.store.write(blocks, this, this.mayClear, (errno) => {
      this.onWriteDone(errno);
    });
  }

  private onWriteDone(errno: number): void {
    const blocks = this.inFlightBlocks;
    this.isWriting = false;
    this.inFlightBlocks = [];
    this.forEachRegion(blocks, (region) => {
      this.applyWriteResult(region, errno);
    });
    if (this.awaitingCommit.count > 0) this.awaitEjectionCommit();
    this.completeBarriers(blocks, errno);
    this.completeWaiters(errno);
    this.writeNext();
    if (!this.isIdle) return;
    const { onIdle } = this;
    this.onIdle = null;
    onIdle?.();
  }

  private applyWriteResult(region: number, errno: number): void {
    const { states } = this.dirtyState;
    const state = states[region];
    if (state === DIRTY_STATE.SETTING) {
      this.awaitingCommit.clear(region);
      if (errno !== ERRNO.OK) states[region] = DIRTY_STATE.SET_PENDING;
      else if (this.mustAwaitCommit()) this.awaitingCommit.setRange(region, region);
      else states[region] = DIRTY_STATE.DIRTY;
    } else if (state === DIRTY_STATE.CLEARING || state === DIRTY_STATE.CLEARING_UNWRITTEN) {
      // Not known how it is in the log after an error: it must be marked again before it is written.
      const isClean = errno === 0;
      if (!isClean) states[region] = DIRTY_STATE.SET_PENDING;
      else
        states[region] =
          state === DIRTY_STATE.CLEARING ? DIRTY_STATE.CLEAN : DIRTY_STATE.NEVER_WRITTEN;
      if (!isClean) return;
      this.dirtyState.resetActivity(region);
      this.premarked.clear(region);
      this.burstLevels[Math.floor(region / STATES_PER_SECTOR)] = 0;
    }
  }

  /** D3: a mark counts when every leg that a restart would believe has it. */
  private mustAwaitCommit(): boolean {
    return this.isOnLegs && this.mirror.updateQueue.blocksReads;
  }

  private awaitEjectionCommit(): void {
    if (this.isAwaitingCommit) return;
    this.isAwaitingCommit = true;
    const onCommitted = (errno: number): void => {
      this.isAwaitingCommit = false;
      const state = errno === ERRNO.OK ? DIRTY_STATE.DIRTY : DIRTY_STATE.SET_PENDING;
      for (
        let region = this.awaitingCommit.next(0);
        region >= 0;
        region = this.awaitingCommit.next(region + 1)
      ) {
        this.dirtyState.states[region] = state;
      }
      this.awaitingCommit.clearAll();
      this.completeWaiters(errno);
    };
    this.mirror.updateQueue.wait({ requiredVersion: 0, onCommitted });
  }

  private completeBarriers(blocks: readonly number[], errno: number): void {
    if (this.barriers.length === 0) return;
    const barriers = this.barriers;
    this.barriers = [];
    const completed: Barrier[] = [];
    for (const barrier of barriers) {
      const isAfterBarrier = this.writeCount > barrier.afterWriteCount;
      const matchingBlocks = isAfterBarrier
        ? blocks.filter((block) => barrier.remainingBlocks.test(block))
        : [];
      for (const block of matchingBlocks) barrier.remainingBlocks.clear(block);
      const isComplete =
        errno === 0 ? barrier.remainingBlocks.count === 0 : matchingBlocks.length > 0;
      if (isComplete) completed.push(barrier);
      else this.barriers.push(barrier);
    }
    for (const { done } of completed) done(errno);
  }

  private completeWaiters(errno: number): void {
    const count = this.waiters.length;
    for (let i = 0; i < count; i += 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the bitmap waiter queue is unexpectedly empty');
      if (errno !== 0) waiter.onMarkedDirty(errno);
      else if (this.isRangeDirty(waiter)) waiter.onMarkedDirty(ERRNO.OK);
      else this.waiters.push(waiter);
    }
  }

  private isRangeDirty({ firstRegion, lastRegion }: DirtyBitWaiter): boolean {
    for (let region = firstRegion; region <= lastRegion; region += 1) {
      if (this.dirtyState.states[region] !== DIRTY_STATE.DIRTY) return false;
    }
    return true;
  }

  private forEachRegion(blocks: readonly number[], visit: (region: number) => void): void {
    for (const block of blocks) {
      const range = this.store?.getBlockRegions(block) ?? null;
      if (range === null) continue;
      for (let region = range.first; region <= range.last; region += 1) visit(region);
    }
  }
}
