/*
 * The write-intent bitmap of a RAID 1 mirror, also called the dirty log.
 *
 * A crash during a write can leave the legs different. To avoid a full resync, a region is durably
 * marked as dirty before data is written to it on any leg (invariant D3), and only dirty regions
 * are resynced after a crash. The cleaner (lazy-clear.ts) marks regions as clean again once they
 * are idle.
 *
 * Terms:
 *
 * - A block is the unit in which the `BitmapStore` writes the bitmap. The store also holds each
 *   leg's out-of-sync bits, which mark the regions that the leg has missed.
 *
 * A bitmap write delays the client, so two techniques reduce their number. First, only one bitmap
 * write is in flight at a time, and the marks that arrive meanwhile share the next write. Second,
 * when writes often have to wait, a mark covers a whole area of neighboring regions
 * (area-policy.ts).
 *
 * A mark counts only once every leg that a restart could trust has stored it. Suppose that leg B
 * fails and the mark reaches only leg A. Until the superblock records that failure, B could be
 * assembled alone after a crash, and its bitmap would show the region as clean. The data write
 * therefore also waits for the superblock update.
 */

import type { BitmapStatus } from '../../base/status.ts';
import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { AreaPolicy } from './area-policy.ts';
import { RegionBitset } from '../bitset.ts';
import type { DirtyLogOptions, BitmapStore } from './store.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';
import { DIRTY_STATE, RegionDirtyState } from './dirty-state.ts';
import { BitmapCleaner } from './lazy-clear.ts';
import type { BitmapContext, DirtyBitWaiter } from '../state.ts';
import { DEFAULT_IDLE_MS, IdleTimer, NO_IDLE_TASK } from './idle-timer.ts';
import { SyncMarker, WRITES_PER_MARKER } from './sync-marker.ts';
import { UnzeroedMap } from './unzeroed-map.ts';

interface Barrier {
  readonly remainingBlocks: RegionBitset;
  /**
   * The value of `writeCount` when the wait began. A write that was already in flight does not
   * count, because it has older content.
   */
  readonly afterWriteCount: number;
  readonly done: (errno: number) => void;
}

const MAX_BATCH_BLOCKS = 32;

/**
 * Tracks the state of each region and schedules the bitmap writes. A read-only mirror also has
 * a DirtyLog, which has no store.
 */
export class DirtyLog {
  readonly dirtyState: RegionDirtyState;
  readonly areaPolicy: AreaPolicy;
  readonly store: BitmapStore | null;
  readonly syncMarker: SyncMarker;
  readonly unzeroed: UnzeroedMap;
  writeCount = 0;
  private readonly mirror: BitmapContext;
  readonly zeroed: boolean;
  private readonly idleTimer: IdleTimer;
  private readonly waiters = new Ring<DirtyBitWaiter>(64);
  private readonly pendingBlocks: RegionBitset;
  /**
   * The regions whose mark is stored on all active legs, but which stay in state SETTING until the
   * superblock has recorded the ejection of an in-sync leg. Until then, a restart could still trust
   * the ejected leg, whose bitmap lacks the mark.
   */
  private readonly awaitingCommit: RegionBitset;
  private isAwaitingCommit = false;
  private barriers: Barrier[] = [];
  private inFlightBlocks: readonly number[] = [];
  private isWriting = false;
  private mayClear = false;
  private cursor = 0;
  private remainingMarkerWrites = 0;
  private onIdle: (() => void) | null = null;

  constructor(mirror: BitmapContext, initial: DirtyLogOptions | null) {
    this.mirror = mirror;
    this.store = initial?.store ?? null;
    this.zeroed = initial?.zeroed ?? false;
    const regions = initial === null ? 0 : mirror.regions;
    this.unzeroed = new UnzeroedMap(mirror.sectors, mirror.regionSectors, initial?.unzeroed);
    // A region without a zeroed part has no data, even if it lies in a dirty area.
    this.dirtyState = new RegionDirtyState(
      (initial?.states ?? new Uint8Array(0)).map((state, region) =>
        this.unzeroed.isWhole(region) ? REGION_STATE.NEVER_WRITTEN : state,
      ),
    );
    assert(
      this.dirtyState.states.length === regions,
      'the bitmap has a different region count than the mirror',
    );
    this.areaPolicy = new AreaPolicy(mirror, this.dirtyState, initial?.frequentMisses);
    this.awaitingCommit = new RegionBitset(Math.max(1, regions));
    this.pendingBlocks = new RegionBitset(this.store?.blockCount ?? 1);
    const task = this.store === null ? NO_IDLE_TASK : new BitmapCleaner(mirror, this);
    const cleanAfterMs = initial?.cleanAfterMs ?? DEFAULT_IDLE_MS;
    this.idleTimer = new IdleTimer(mirror, task, cleanAfterMs);
    this.syncMarker = new SyncMarker(mirror.clock, cleanAfterMs, () => this.writeMarker());
  }

  /** False for a read-only mirror, which stores no metadata. */
  get isPersistent(): boolean {
    return this.store !== null;
  }

  /** The number of regions that would need a resync if the daemon crashed now. */
  get dirtyCount(): number {
    return this.dirtyState.dirtyCount;
  }

  /** Returns the current status, or null if the mirror is read-only. */
  status(): BitmapStatus | null {
    if (this.store === null) return null;
    const { sectors, regionSectors } = this.mirror;
    const toBytes = (regions: number): number =>
      sectorsToBytes(Math.min(sectors, regions * regionSectors));
    return {
      dirtyBytes: toBytes(this.dirtyCount),
      areaBytes: toBytes(this.areaPolicy.chooseMarkRegions()),
      misses: this.areaPolicy.missCount,
    };
  }

  /**
   * Adds the regions that were dirty at assembly to `bits`. Only these regions can have had a write
   * in flight when the mirror last stopped. Call this before `start`.
   */
  addInitialDirtyTo(bits: RegionBitset): void {
    // Search with indexOf, because an iterator takes 70 ms for a million regions.
    const next = (from: number): number =>
      this.dirtyState.states.indexOf(DIRTY_STATE.SET_PENDING, from);
    for (let region = next(0); region >= 0; region = next(region + 1)) {
      bits.setRange(region, region);
    }
  }

  get isIdle(): boolean {
    return !this.isWriting && this.barriers.length === 0 && this.waiters.length === 0;
  }

  get isArmed(): boolean {
    return this.idleTimer.isArmed;
  }

  /**
   * Starts writing the whole bitmap to its store, and starts the cleaner. Called once, when the
   * mirror starts. Does nothing if the mirror is read-only.
   */
  start(): void {
    if (this.store === null) return;
    this.store.addUsedBlocks(this.pendingBlocks);
    this.idleTimer.arm();
    this.writeNext();
  }

  /**
   * Stops the cleaner permanently, runs its final pass, and calls `done`. The final pass marks
   * regions as clean without waiting for them to become idle, and its errors are ignored.
   */
  stop(done: () => void): void {
    this.syncMarker.cancel();
    this.idleTimer.stop(() => this.waitUntilIdle(done));
  }

  /**
   * Pauses the cleaner until `resume`, and calls `done` once no bitmap write is outstanding.
   * Clients must have stopped writing.
   *
   * The legs may now be copied or the daemon may be killed, and the next assembly has to assume that
   * every dirty region has been written. It would resync enlarged areas, and it would replace the
   * checksums of corrupt blocks as if they were out of date. A mirror with enlarged areas or with
   * checksums therefore cleans its bitmap first.
   */
  pause(done: () => void): void {
    this.syncMarker.cancel();
    this.idleTimer.pause(() => {
      const hasDirtyChecksums = this.mirror.checksums !== null && this.dirtyCount > 0;
      if (this.areaPolicy.isEnlarged || hasDirtyChecksums)
        this.idleTimer.runFinalPass(() => this.waitUntilIdle(done));
      else this.waitUntilIdle(done);
    });
  }

  private waitUntilIdle(done: () => void): void {
    if (this.isIdle) done();
    else this.onIdle = done;
  }

  /** Notes that a client's FLUSH or FUA write has succeeded (sync-marker.ts). */
  onClientSync(): void {
    if (this.store !== null && this.dirtyCount > 0 && this.idleTimer.isEnabled)
      this.syncMarker.schedule();
  }

  /** Rewrites the first block, provided that a start would have several legs to compare. */
  private writeMarker(): void {
    const { legs, regionStates } = this.mirror;
    // Each failed FUA write would make the resync rewrite the lost writes again.
    if (legs.filter(({ state }) => state === 'in-sync').length < 2 || regionStates.hasLostWrites())
      return;
    this.remainingMarkerWrites = WRITES_PER_MARKER;
    this.writeNext();
  }

  resume(): void {
    this.idleTimer.resume();
  }

  /**
   * Switches the paused bitmap to the mirror's new size. The store must already hold the new bitmap,
   * in which the regions from `firstAdded` on are dirty.
   */
  resize(firstAdded: number): void {
    const { store } = this;
    const { regions } = this.mirror;
    assert(this.isIdle && store !== null, 'the bitmap cannot be resized now');
    store.resize(regions);
    this.dirtyState.resize(regions, firstAdded);
    this.awaitingCommit.resize(regions);
    this.pendingBlocks.resize(store.blockCount);
  }

  /**
   * Schedules the cleaner for work that no write has caused, such as a change of a leg's state or
   * new checksums from a scrub. Does nothing if the mirror is read-only.
   */
  scheduleCleaner(): void {
    if (this.store !== null) this.idleTimer.arm();
  }

  /**
   * Starts the timer that periodically tests the legs after a write or flush has failed on all of
   * them. This also works for a read-only mirror.
   */
  scheduleProbe(): void {
    this.idleTimer.arm();
  }

  /**
   * Marks the waiter's regions and their area as dirty, and schedules the cleaner. Calls
   * `waiter.onMarkedDirty` asynchronously, with 0 once the marks are durable, or with an errno if a
   * bitmap write or the necessary superblock update has failed.
   */
  markDirty(waiter: DirtyBitWaiter): void {
    this.areaPolicy.recordMiss(waiter.lastRegion, this.syncMarker.lastDurationMs);
    this.markRange(waiter.firstRegion, waiter.lastRegion);
    this.markArea(waiter);
    this.waiters.push(waiter);
    this.idleTimer.arm();
    this.writeNext();
  }

  /**
   * Gives the region a new code (unzeroed-map.ts) after its zeros have been flushed. Like a write, that makes
   * the region dirty. The region is marked again even if it is dirty already, so that clients write to the
   * zeroed space only once the code is stored. Call `writeQueued` afterward.
   */
  markZeroed(region: number, code: number): void {
    this.unzeroed.setCode(region, code);
    this.awaitingCommit.clear(region);
    this.dirtyState.requestMark(region);
    this.dirtyState.touch(region);
    this.queueRegionBlock(region);
  }

  /** Durably marks the regions as dirty that any leg has missed, and calls `done` with 0 or an errno. */
  markOutOfSyncRegions(done: (errno: number) => void): void {
    for (const { outOfSync } of this.mirror.legs) {
      for (let region = outOfSync.next(0); region >= 0; region = outOfSync.next(region + 1)) {
        this.awaitingCommit.clear(region);
        this.markRange(region, region);
      }
    }
    this.idleTimer.arm();
    this.rewriteAll(done);
  }

  writeQueued(): void {
    this.idleTimer.arm();
    this.writeNext();
  }

  /**
   * Writes the whole bitmap to its store, and calls `done` with 0 or an errno. Without a store,
   * `done` is called at once with 0.
   */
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

  /**
   * Writes the out-of-sync bitmaps of the legs in `slots`, and calls `done` with 0 or an errno.
   * This must precede a superblock update that declares those bitmaps valid. Otherwise a restart
   * could trust an outdated bitmap, and the resync would skip regions that the leg has missed.
   */
  writeOutOfSyncBitmaps(slots: readonly number[], done: (errno: number) => void): void {
    const blocks = new RegionBitset(this.pendingBlocks.total);
    for (const slot of slots) this.writableStore.addOutOfSyncBlocks(slot, blocks);
    this.pendingBlocks.addAll(blocks);
    this.waitForBlocks(blocks, done);
  }

  /**
   * Writes the given blocks, allows the store to clear out-of-sync bits in them, and calls `done`
   * with 0 or an errno. Only the cleaner calls this.
   */
  clear(blocks: RegionBitset, done: (errno: number) => void): void {
    this.pendingBlocks.addAll(blocks);
    this.mayClear = true;
    this.waitForBlocks(blocks, (errno) => {
      this.mayClear = false;
      done(errno);
    });
  }

  /**
   * Makes the next write of the region's block store the region as clean, or as never written if
   * no write has ever come. Only the cleaner calls this, followed by `clear`.
   */
  beginClean(region: number): void {
    const { pendingWrites, regionStates } = this.mirror;
    assert(!pendingWrites.hasWrites(region), 'D3: clearing a region that is being written');
    assert(!regionStates.isUnflushed(region), 'I3: clearing a region that is not flushed');
    assert(
      !regionStates.inconsistent.test(region),
      'I6: clearing a region in which the legs differ',
    );
    this.dirtyState.states[region] = DIRTY_STATE.CLEARING;
  }

  /**
   * Returns true if the whole region is known to read as zeros on every in-sync leg, so that a
   * resync need not read it. That is the case if the mirror began as zeros and the region
   * has never been written, or if the region is not zeroed yet.
   */
  readsZeros(region: number): boolean {
    return (this.zeroed && this.dirtyState.isNeverWritten(region)) || this.unzeroed.isWhole(region);
  }

  validateLegDevice(device: Pick<BlockDevice, 'sectors' | 'limits'>): string | null {
    return this.store?.validateLegDevice(device, this.mirror.sectors) ?? null;
  }

  /** The store, for code that never runs on a read-only mirror. */
  get writableStore(): BitmapStore {
    assert(this.store !== null, 'a read-only mirror writes its bitmap');
    return this.store;
  }

  getRegionState(region: number): number {
    const code = this.unzeroed.getCode(region);
    if (!this.dirtyState.isCleanOrClearing(region)) return code | REGION_STATE.DIRTY;
    return (
      code |
      (this.dirtyState.isNeverWritten(region) ? REGION_STATE.NEVER_WRITTEN : REGION_STATE.CLEAN)
    );
  }

  private markRange(first: number, last: number): void {
    const { states } = this.dirtyState;
    for (let region = first; region <= last; region += 1) {
      if (states[region] === DIRTY_STATE.DIRTY || states[region] === DIRTY_STATE.SETTING) continue;
      this.dirtyState.requestMark(region);
      this.queueRegionBlock(region);
    }
  }

  /** Marks the area that contains the write's end, because nearby regions may be written next. */
  private markArea({ firstRegion, lastRegion }: DirtyBitWaiter): void {
    const regions = this.areaPolicy.chooseMarkRegions(firstRegion);
    const first = lastRegion - (lastRegion % regions);
    this.markRange(first, Math.min(first + regions, this.mirror.regions) - 1);
  }

  private queueRegionBlock(region: number): void {
    const block = this.writableStore.regionToBlock(region);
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

  /**
   * Starts the next bitmap write, unless one is in flight. Queued blocks are taken in round-robin
   * order, so that none is starved.
   */
  private writeNext(): void {
    if (this.isWriting) return;
    if (this.remainingMarkerWrites > 0) {
      this.remainingMarkerWrites -= 1;
      this.pendingBlocks.setRange(0, 0);
    }
    if (this.pendingBlocks.count === 0) return;
    const blocks: number[] = [];
    while (blocks.length < MAX_BATCH_BLOCKS && this.pendingBlocks.count > 0) {
      let block = this.pendingBlocks.next(this.cursor);
      if (block < 0) block = this.pendingBlocks.next(0);
      this.pendingBlocks.clear(block);
      this.cursor = (block + 1) % this.pendingBlocks.total;
      blocks.push(block);
    }
    blocks.sort((a, b) => a - b);
    const { states } = this.dirtyState;
    this.forEachRegionIn(DIRTY_STATE.SET_PENDING, blocks, (region) => {
      states[region] = DIRTY_STATE.SETTING;
    });
    this.inFlightBlocks = blocks;
    this.isWriting = true;
    this.writeCount += 1;
    this.syncMarker.onBitmapWriteStarted();
    this.writableStore.write(blocks, this, this.mayClear, (errno) => {
      this.syncMarker.onBitmapWriteDone();
      this.onWriteDone(errno);
    });
  }

  private onWriteDone(errno: number): void {
    assert(this.isWriting, 'a bitmap write completed twice');
    const blocks = this.inFlightBlocks;
    this.isWriting = false;
    this.inFlightBlocks = [];
    const apply = (region: number): void => this.applyWriteResult(region, errno);
    this.forEachRegionIn(DIRTY_STATE.SETTING, blocks, apply);
    this.forEachRegionIn(DIRTY_STATE.CLEARING, blocks, apply);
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
    } else if (state === DIRTY_STATE.CLEARING) {
      // If the write that clears the bit failed, the state on disk is unknown, so the region must
      // be marked dirty again before data is written to it.
      if (errno === ERRNO.OK) this.dirtyState.finishClearing(region);
      else states[region] = DIRTY_STATE.SET_PENDING;
    }
  }

  /**
   * Returns true if a superblock update that even client reads must wait for is not durable yet. Such
   * an update may record the ejection of a leg that has missed the bitmap write, and that a restart
   * would still trust.
   */
  private mustAwaitCommit(): boolean {
    return this.mirror.updateQueue.blocksReads;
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
      else {
        // Mark the range again and requeue the waiter, because the range is not entirely dirty yet.
        // The cleaner may have cleared a region again if the waiter is a scrub's repair, because
        // the cleaner sees no write in progress there while the repair waits.
        this.markRange(waiter.firstRegion, waiter.lastRegion);
        this.waiters.push(waiter);
      }
    }
  }

  private isRangeDirty({ firstRegion, lastRegion }: DirtyBitWaiter): boolean {
    for (let region = firstRegion; region <= lastRegion; region += 1) {
      if (this.dirtyState.states[region] !== DIRTY_STATE.DIRTY) return false;
    }
    return true;
  }

  /**
   * Calls `visit` for each region that is stored in one of the blocks and has the given state. A
   * block holds about 4,000 regions, and a write may have changed only one of them.
   */
  private forEachRegionIn(
    state: number,
    blocks: readonly number[],
    visit: (region: number) => void,
  ): void {
    for (const block of blocks) {
      const range = this.writableStore.getBlockRegions(block);
      if (range === null) continue;
      const states = this.dirtyState.states.subarray(range.first, range.last + 1);
      for (let i = states.indexOf(state); i >= 0; i = states.indexOf(state, i)) {
        for (; states[i] === state; i += 1) visit(range.first + i);
      }
    }
  }
}
