/*
 * The snapshot layer: the origin as a block device, and the operations on its checkpoints.
 * README.md explains the design.
 *
 * Operations run one at a time, in order of arrival. Each reports its result to a callback, from
 * the loop. All of them need I/O, so they wait while the lower device is suspended.
 */

import type { Timer } from '../base/ports.ts';
import type {
  Checkpoint,
  KeptSnapshot,
  SnapshotIntent,
  SnapshotResult,
  SnapshotStatus,
  StorePlace,
  TransferProgress,
  UnreadableRanges,
} from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import type { Extent } from '../block/extent.ts';
import { REQ_FLAG } from '../block/op.ts';
import {
  addCheckpoint,
  checkCreate,
  checkProgress,
  convertToBookmarks,
  findCheckpoint,
  isSnapshot,
  type CreateRequest,
} from './checkpoints.ts';
import { findPlace, rewriteBadBlocks } from './bad-blocks.ts';
import { FirstWrites } from './first-writes.ts';
import {
  Growth,
  planGeometry,
  planShrink,
  type GrowRequest,
  type GrowTarget,
  type ShrinkRequest,
} from './grow.ts';
import type { Header } from './header.ts';
import { ChunkBuffers, type Range } from './io.ts';
import { StoreLoader, type FormatOptions } from './load.ts';
import { OriginDevice } from './origin.ts';
import { checkFreeSpace, Rollback, type RollbackOptions } from './rollback.ts';
import { StoreSpace } from './space.ts';
import type { SnapshotOptions, Store } from './store.ts';
import { Mutex, type Task } from '../block/task.ts';
import { attempt, runTask, SnapshotError, throwIfFailed, type Done } from './task.ts';
import { findChanges, SnapshotView } from './view.ts';

/** The eras of an extent are saved when it has been idle for one whole period of this length. */
const CLEANING_PERIOD_MS = 5000;

interface IncomingRequest {
  /** A snapshot of the current state, which the store keeps until the transfer ends, or null. */
  readonly pinnedRef: string | null;
  /** Refuses the transfer unless the store has this much free space. */
  readonly neededBytes?: number;
}

/**
 * Adds snapshots and changed-block tracking to a lower device. Every write to the origin must pass
 * through this device. A `ref` is the ID of a checkpoint, or the name of the newest one so named.
 */
export class SnapshotLayer extends OriginDevice {
  private readonly transferDevice: OriginDevice;
  private readonly operations: Mutex;
  /** The chunk buffers for rollback and growth. */
  private readonly buffers: ChunkBuffers;
  private readonly space: StoreSpace;
  private readonly rollbacks: Rollback;
  private timer: Timer | null = null;

  private constructor(store: Store) {
    const { lower } = store.options;
    const space = new StoreSpace(store);
    const { path } = new FirstWrites(store, space, () => {
      this.scheduleCleaning();
    });
    super(lower.name, store, path);
    this.transferDevice = new OriginDevice(`${lower.name}@incoming`, store, path);
    this.operations = new Mutex(lower.loop);
    this.buffers = new ChunkBuffers(store);
    this.space = space;
    this.rollbacks = new Rollback(store, path, this.buffers);
  }

  /** Writes an empty store to all space behind the origin, and opens it. */
  static format(options: SnapshotOptions, format: FormatOptions, done: Done<SnapshotLayer>): void {
    runTask(options.lower.loop, SnapshotLayer.start(new StoreLoader(options).format(format)), done);
  }

  /**
   * Loads the store, and finishes an interrupted rollback or growth. Damage is not a failure, but an
   * outage of the lower device is (`io-error`). If a rollback cannot be finished, the layer opens with `intent` set.
   */
  static open(options: SnapshotOptions, done: Done<SnapshotLayer>): void {
    runTask(options.lower.loop, SnapshotLayer.start(new StoreLoader(options).open()), done);
  }

  private static *start(loading: Task<Store>): Task<SnapshotLayer> {
    const store = yield* loading;
    const layer = new SnapshotLayer(store);
    const { intent } = layer;
    if (intent?.kind === 'rollback' && intent.snapshotId !== null) {
      yield* attempt(layer.operations.run(layer.perform(layer.rollBack(intent.snapshotId))));
    }
    layer.openDevices();
    layer.scheduleCleaning();
    if (store.unusedCopies.suspects.length > 0)
      layer.enqueue(layer.checkSuspects(), () => undefined);
    store.onChange = store.options.onChange;
    return layer;
  }

  /**
   * Waits for the writes in flight and saves the era map, so that the next start knows exactly what
   * has changed. Interrupts a rollback or growth. Always succeeds.
   */
  close(done: Done<void>): void {
    this.store.isClosing = true;
    this.timer?.cancel();
    this.space.stopWaiting();
    runTask(this.loop, this.operations.run(this.shutDown()), done);
  }

  /** Oldest first. */
  get checkpoints(): readonly Checkpoint[] {
    return this.store.header.checkpoints;
  }

  /** While this is set, the origin is between two states, and its I/O fails with EBUSY. */
  get intent(): SnapshotIntent | null {
    return this.store.header.intent;
  }

  /** The origin as an incoming transfer sees it. At other times, its I/O fails with EBUSY. */
  get incoming(): BlockDevice {
    return this.transferDevice;
  }

  find(ref: string): Checkpoint | undefined {
    return findCheckpoint(this.checkpoints, ref);
  }

  getStatus(): SnapshotStatus {
    const { header, tables, slotCounts, copiedChunks, limitSectors } = this.store;
    const chunkBytes = header.chunkSectors * SECTOR_SIZE;
    return {
      originSectors: header.originSectors,
      storeSectors: header.endSector - header.originSectors,
      limitSectors,
      chunkBytes,
      capacityBytes: tables.layout.slots * chunkBytes,
      usedBytes: tables.exceptions.usedSlots * chunkBytes,
      checkpoints: header.checkpoints.map((checkpoint) => ({
        ...checkpoint,
        usedBytes: (slotCounts.get(checkpoint.era) ?? 0) * chunkBytes,
      })),
      intent: header.intent,
      copiedChunks,
    };
  }

  /** True while writes to a full store wait for its growth, instead of failing. */
  get isGrowing(): boolean {
    return this.space.isGrowing;
  }

  /** Returns the snapshots that are never dropped, as `StoreSpace.listKept` does. */
  listKept(): KeptSnapshot[] {
    return this.space.listKept();
  }

  /** Returns true if the origin may have been written since the checkpoint. Growth is no write. */
  isWrittenSince({ era }: Checkpoint): boolean {
    return this.store.isWrittenSince(era);
  }

  /** Returns the snapshot as a read-only device, or undefined if `ref` is not a snapshot. */
  openView(ref: string): SnapshotView | undefined {
    const checkpoint = this.find(ref);
    return checkpoint?.kind === 'snapshot' ? new SnapshotView(this.store, checkpoint) : undefined;
  }

  /**
   * Stores in `extent` whether the range at `sector` differs (flags 1) or not (flags 0) between two
   * checkpoints, in either order, or between a checkpoint and the origin (null). The extent may be
   * shorter than `sectors`. It never misses a change, even if a checkpoint has been deleted since.
   */
  getChanges(
    from: Checkpoint,
    to: Checkpoint | null,
    sector: number,
    sectors: number,
    extent: Extent,
  ): void {
    if (to?.era === from.era) extent.set(sectors, 0);
    else if (to !== null && to.era < from.era)
      findChanges(this.store, to, from, sector, sectors, extent);
    else findChanges(this.store, from, to, sector, sectors, extent);
  }

  /**
   * Creates a checkpoint that contains every write completed before this call, and no write
   * submitted after `done`. Writes pause only until those in flight have completed.
   * @param onEraBegun is called once no further write can become part of the checkpoint
   */
  create(request: CreateRequest, done: Done<Checkpoint>, onEraBegun?: () => void): void {
    this.enqueue(this.createCheckpoint(request, null, onEraBegun), done);
  }

  /**
   * Turns a snapshot into a bookmark, or deletes it without `keepBookmark`. Deletes a bookmark, or
   * with `onlySnapshot` fails instead. Refuses a held snapshot.
   */
  remove(
    ref: string,
    { keepBookmark, onlySnapshot }: { keepBookmark: boolean; onlySnapshot?: boolean | undefined },
    done: Done<void>,
  ): void {
    const change = ({ checkpoints, intent }: Header): Partial<Header> => {
      const removed = this.require(ref);
      if (removed.id === intent?.snapshotId) {
        throw new SnapshotError({ code: 'pinned', checkpoint: removed.name });
      }
      if (removed.isHeld) throw new SnapshotError({ code: 'held', checkpoint: removed.name });
      if (onlySnapshot === true && !isSnapshot(removed)) {
        throw new SnapshotError({ code: 'is-bookmark', checkpoint: removed.name });
      }
      return keepBookmark && isSnapshot(removed)
        ? { checkpoints: convertToBookmarks(checkpoints, [removed], null) }
        : { checkpoints: checkpoints.filter((entry) => entry !== removed) };
    };
    this.enqueue(this.changeHeader(change), done);
  }

  setHeld(ref: string, isHeld: boolean, done: Done<void>): void {
    this.changeSnapshot(ref, { isHeld }, done);
  }

  /** Durably protects a snapshot from being dropped while it is mounted, or ends that. */
  setMounted(ref: string, isMounted: boolean, done: Done<void>): void {
    this.changeSnapshot(ref, { isMounted }, done);
  }

  private changeSnapshot(ref: string, fields: Partial<Checkpoint>, done: Done<void>): void {
    const change = ({ checkpoints }: Header): Partial<Header> => {
      const snapshot = this.requireSnapshot(ref);
      return {
        checkpoints: checkpoints.map((entry) =>
          entry === snapshot ? { ...entry, ...fields } : entry,
        ),
      };
    };
    this.enqueue(this.changeHeader(change), done);
  }

  /** Turns the dropped snapshots with these IDs into ordinary bookmarks. */
  acknowledgeDrops(ids: readonly string[], done: Done<void>): void {
    const change = ({ checkpoints }: Header): Partial<Header> => ({
      checkpoints: checkpoints.map((entry) =>
        ids.includes(entry.id) ? { ...entry, dropCause: null } : entry,
      ),
    });
    this.enqueue(this.changeHeader(change), done);
  }

  /** Deletes all checkpoints and a transfer's progress, because a write has bypassed the layer. */
  dropAll(done: Done<void>): void {
    const change = ({ intent }: Header): Partial<Header> => ({
      checkpoints: [],
      intent: intent && { kind: intent.kind, snapshotId: null, progress: [] },
    });
    this.enqueue(this.changeHeader(change), done);
  }

  /**
   * Counts every chunk as changed since every checkpoint, because a write may have bypassed the
   * layer. An unfinished transfer forgets what it knew about the content. Call this before any client I/O.
   */
  markAllChanged(done: Done<void>): void {
    const { store } = this;
    const { eraMap } = store.tables;
    function* mark(): Task {
      for (let chunk = 0; chunk < eraMap.eras.length; chunk += 1) eraMap.stamp(chunk, store.era);
      yield* store.saveEraMap(false);
      if (store.header.intent?.kind !== 'incoming') return;
      const intent = { kind: 'incoming', snapshotId: null, progress: [] } as const;
      yield* store.lock.run(store.commit({ intent }));
    }
    this.enqueue(mark(), done);
  }

  /**
   * Restores the content of a snapshot, and keeps all checkpoints. If the origin has grown since the
   * snapshot, the added range is unchanged. Client I/O fails meanwhile. A rollback replaces any
   * intent, so a rollback to the pinned snapshot aborts a transfer. With `force`, the chunks that the
   * snapshot cannot read stay as they are, and `done` receives their ranges.
   */
  rollback(ref: string, done: Done<UnreadableRanges>, options: RollbackOptions = {}): void {
    this.enqueue(this.rollBack(ref, options), done);
  }

  /** Returns what a sector of the lower device holds, or undefined if it belongs to the origin. */
  findPlace(sector: number): StorePlace | undefined {
    return findPlace(this.store, sector);
  }

  /** Rewrites those parts of the ranges that are metadata or free space, because no leg can read them. */
  rewriteBadBlocks(ranges: readonly Range[], done: Done<void>): void {
    this.enqueue(this.store.lock.run(rewriteBadBlocks(this.store, ranges)), done);
  }

  /** Gives up an unfinished transfer or rollback, and opens the origin with whatever it holds. */
  clearIntent(done: Done<void>): void {
    this.enqueue(this.abandonIntent(), done);
  }

  /**
   * Returns the size that the lower device needs for this origin and a store of at least
   * `storeSectors`. That can be more than their sum, because the tables move to the added space.
   */
  planGrowth(
    originSectors: number,
    storeSectors: number,
    chunkBytes?: number,
  ): SnapshotResult<number> {
    const goal: GrowTarget = { originSectors, chunkBytes };
    const endSector = Math.max(originSectors + storeSectors, this.store.options.lower.sectors);
    try {
      return { ok: true, value: planGeometry(this.store, goal, endSector).endSector };
    } catch (error) {
      if (error instanceof SnapshotError) return { ok: false, failure: error.failure };
      throw error;
    }
  }

  /**
   * Uses the space that was added to the lower device (see `planGrowth`). The origin's new range
   * reads as zeros. After a crash or failure, the same request finishes the growth.
   */
  grow(request: GrowRequest, done: Done<void>): void {
    this.enqueue(new Growth(this.store, this.path, this.buffers).run(request), done);
  }

  /** Returns true if the store can end at `endSector`, once it has no snapshots. */
  canShrinkTo(endSector: number): boolean {
    try {
      planShrink(this.store, endSector);
      return true;
    } catch (error) {
      if (error instanceof SnapshotError) return false;
      throw error;
    }
  }

  /** Makes a store without snapshots end at `endSector`, so that the lower device can shrink. Bookmarks stay. */
  shrink(request: ShrinkRequest, done: Done<void>): void {
    this.enqueue(new Growth(this.store, this.path, this.buffers).shrink(request), done);
  }

  /**
   * Gives up a store without checkpoints, so that the lower device can shrink to the origin. Clients keep
   * running, but the layer then accepts no operation except `close`. The store stays valid on the disk.
   */
  retire(deallocate: boolean, done: Done<void>): void {
    this.enqueue(this.retireStore(deallocate), done);
  }

  /** Sets the size up to which the store asks for more space (`SnapshotOptions.requestSpace`). */
  setLimit(limitSectors: number, done: Done<void>): void {
    this.enqueue(
      this.changeHeader(() => ({ limitSectors })),
      done,
    );
  }

  /**
   * Durably closes the origin to clients, and opens `incoming`. Disconnect the clients first, because
   * their I/O can fail even if the transfer is refused.
   */
  beginIncoming(request: IncomingRequest, done: Done<void>): void {
    this.enqueue(this.beginTransfer(request), done);
  }

  /** Makes the transfer's completed writes durable, and then records `progress` in the intent. */
  saveProgress(progress: readonly TransferProgress[], done: Done<void>): void {
    this.enqueue(this.recordProgress(progress), done);
  }

  /** Lets the transfer continue without a way back, so that its pinned snapshot can be removed. */
  unpin(done: Done<void>): void {
    this.enqueue(this.releasePinned(), done);
  }

  /**
   * Ends the transfer: one header write adds a snapshot of the result and clears the intent. A
   * checkpoint with the same ID is replaced, even if it is the pinned snapshot.
   */
  commitIncoming(request: CreateRequest, done: Done<Checkpoint>): void {
    this.enqueue(this.createCheckpoint(request, 'incoming'), done);
  }

  private enqueue<T>(operation: Task<T>, done: Done<T>): void {
    runTask(this.loop, this.operations.run(this.perform(operation)), done);
  }

  /** Runs an operation, opens the device that the resulting intent calls for, and discards freed slots. */
  private *perform<T>(operation: Task<T>): Task<T> {
    if (this.store.isClosing || this.store.isRetired) throw new SnapshotError({ code: 'closed' });
    if (this.limits.readOnly) throw new SnapshotError({ code: 'read-only' });
    // Only a transfer leaves unflushed writes for a later operation.
    if (this.intent?.kind !== 'incoming') this.store.io.ignoreEarlierErrors();
    try {
      return yield* operation;
    } finally {
      this.openDevices();
      yield* this.space.discardReleased();
      this.space.onOperationEnded();
    }
  }

  private openDevices(): void {
    this.isOpen = this.intent === null;
    this.transferDevice.isOpen = this.intent?.kind === 'incoming';
  }

  /** Rejects new I/O until the end of the operation, and waits for all accepted writes. */
  private *closeDevices(): Task {
    this.isOpen = false;
    this.transferDevice.isOpen = false;
    yield* this.drainWrites();
    yield* this.freeUnusedCopies();
  }

  /** Frees the unused copies up to the given time. After a failure, the next write saves that. */
  private *freeUnusedCopies(untilMs = Infinity): Task {
    const { store } = this;
    function* free(): Task {
      if (store.unusedCopies.free(untilMs)) yield* store.repair();
    }
    if (!store.unusedCopies.isEmpty) yield* attempt(store.lock.run(free()));
  }

  /** Frees the copies that a crash has left unused. Writes pause while a few MiB are compared. */
  private *checkSuspects(): Task {
    const { store, path, buffers } = this;
    const others = new ChunkBuffers(store);
    function* compare(): Task {
      path.isFrozen = true;
      try {
        yield (resume) => {
          path.drain(resume);
        };
        yield* store.unusedCopies.compareSuspects(buffers.list, others.list);
      } finally {
        path.isFrozen = false;
        path.admitWaiting();
      }
    }
    // After a crash, a chunk that a snapshot reads from the origin is taken to have its stored era.
    yield* store.saveEraMap(false);
    while (store.unusedCopies.suspects.length > 0 && !store.isClosing)
      yield* store.lock.run(compare());
  }

  private *drainWrites(): Task {
    yield (resume) => {
      this.path.drain(resume);
    };
  }

  private require(ref: string): Checkpoint {
    const checkpoint = this.find(ref);
    if (checkpoint === undefined) throw new SnapshotError({ code: 'not-found', checkpoint: ref });
    return checkpoint;
  }

  private requireSnapshot(ref: string): Checkpoint {
    const checkpoint = this.require(ref);
    if (isSnapshot(checkpoint)) return checkpoint;
    throw new SnapshotError({ code: 'is-bookmark', checkpoint: checkpoint.name });
  }

  private requireIntent(kind: 'incoming' | null): void {
    const { intent } = this;
    if ((intent?.kind ?? null) === kind) return;
    throw new SnapshotError(
      intent === null ? { code: 'no-transfer' } : { code: 'intent-pending', intent: intent.kind },
    );
  }

  /** Commits a change that is computed under the lock, because a batch can drop snapshots. */
  private *changeHeader(change: (header: Header) => Partial<Header>): Task {
    const { store } = this;
    function* commit(): Task {
      yield* store.commit(change(store.header));
    }
    yield* store.lock.run(commit());
  }

  /**
   * Begins a new era, makes everything before it durable, and then adds the checkpoint to the
   * header. The write path protects the pending checkpoint from the start of its era.
   */
  private *createCheckpoint(
    request: CreateRequest,
    intent: 'incoming' | null,
    onEraBegun?: () => void,
  ): Task<Checkpoint> {
    const { store } = this;
    this.requireIntent(intent);
    const remaining = this.checkpoints.filter(({ id }) => intent === null || id !== request.id);
    throwIfFailed(checkCreate(remaining, request));
    if (intent !== null) yield* this.closeDevices();
    const checkpoint = yield* store.lock.run(this.beginEra(request));
    onEraBegun?.();
    try {
      yield* store.io.flush();
      yield* store.saveEraMap(false);
      yield* this.changeHeader(({ checkpoints }) => {
        if (store.pending === null) throw new SnapshotError({ code: 'dropped' });
        return { checkpoints: addCheckpoint(checkpoints, checkpoint, request), intent: null };
      });
    } catch (error) {
      yield* store.lock.run(this.abandonPending());
      throw error;
    }
    return checkpoint;
  }

  private *abandonPending(): Task {
    this.store.setPending(null);
  }

  /** Advances the era at a moment when no write is in flight. Needs the store's lock. */
  private *beginEra(request: CreateRequest): Task<Checkpoint> {
    const { id, name, label, timeMs, kind, purpose } = request;
    const { store, path } = this;
    store.unusedCopies.free();
    yield* store.repair();
    path.isFrozen = true;
    yield* this.drainWrites();
    store.era += 1;
    // A transfer can replace a snapshot with one of the same ID.
    const replaced = kind === 'bookmark' ? undefined : this.find(id);
    const checkpoint: Checkpoint = {
      id,
      name,
      label,
      timeMs,
      kind: kind ?? 'snapshot',
      era: store.era,
      sectors: this.sectors,
      isHeld: replaced?.isHeld === true,
      dropCause: null,
      ...(kind !== 'bookmark' && purpose !== undefined && { purpose }),
      ...(replaced?.isMounted === true && { isMounted: true }),
    };
    store.setPending(checkpoint);
    path.isFrozen = false;
    path.admitWaiting();
    return checkpoint;
  }

  private *rollBack(ref: string, options: RollbackOptions = {}): Task<UnreadableRanges> {
    this.requireSnapshot(ref);
    yield* this.closeDevices();
    // Look again, because the last writes may have filled the store and dropped the snapshot.
    return yield* this.rollbacks.run(this.requireSnapshot(ref), options);
  }

  private *abandonIntent(): Task {
    if (this.intent === null) return;
    yield* this.closeDevices();
    yield* this.changeHeader(() => ({ intent: null }));
  }

  private *beginTransfer({ pinnedRef, neededBytes = 0 }: IncomingRequest): Task {
    this.requireIntent(null);
    yield* this.closeDevices();
    yield* this.changeHeader(() => {
      const pinned = pinnedRef === null ? null : this.requireSnapshot(pinnedRef);
      if (pinned !== null && this.isWrittenSince(pinned)) {
        throw new SnapshotError({ code: 'origin-written', checkpoint: pinned.name });
      }
      checkFreeSpace(this.store, neededBytes);
      return { intent: { kind: 'incoming', snapshotId: pinned?.id ?? null, progress: [] } };
    });
  }

  private *releasePinned(): Task {
    this.requireIntent('incoming');
    yield* this.changeHeader(({ intent }) => ({
      intent: intent && { ...intent, snapshotId: null },
    }));
  }

  private *recordProgress(progress: readonly TransferProgress[]): Task {
    this.requireIntent('incoming');
    throwIfFailed(checkProgress(progress, this.sectors));
    yield* this.store.io.flush();
    yield* this.changeHeader(({ intent }) => ({ intent: intent && { ...intent, progress } }));
  }

  private *retireStore(deallocate: boolean): Task {
    const { store } = this;
    this.requireIntent(null);
    if (this.checkpoints.length > 0) throw new SnapshotError({ code: 'has-checkpoints' });
    // With the header saved and no checkpoint, no write needs the store any more.
    yield* store.lock.run(store.repairHeader());
    const { slotsSector, tablesSector } = store.tables.layout;
    if (deallocate) yield* store.zeroRange(slotsSector, tablesSector, REQ_FLAG.NONE);
    store.isRetired = true;
  }

  private scheduleCleaning(): void {
    const { store } = this;
    if (this.timer !== null || store.isClosing || store.isRetired || this.limits.readOnly) return;
    const { tables, unusedCopies } = store;
    if (tables.eraMap.isClean && unusedCopies.isEmpty && !this.space.hasReleasedSlots) return;
    this.timer = store.options.clock.after(CLEANING_PERIOD_MS, () => {
      // A failure needs no handling, because the flags stay set and the next period tries again.
      this.enqueue(this.clean(), () => {
        store.tables.eraMap.startPeriod();
        this.timer = null;
        this.scheduleCleaning();
      });
    });
  }

  private *clean(): Task {
    yield* this.freeUnusedCopies(this.store.options.clock.nowMs() - CLEANING_PERIOD_MS);
    yield* this.store.saveEraMap(true);
  }

  private *shutDown(): Task {
    const { store } = this;
    yield* this.closeDevices();
    if (this.limits.readOnly || store.isRetired) return;
    yield* attempt(store.lock.run(store.repairHeader()));
    yield* attempt(store.saveEraMap(false));
  }
}
