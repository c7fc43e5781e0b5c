/*
 * Prepares the store for the writes that have to wait. The work proceeds in rounds, each of which
 * holds the store's lock and runs one pipeline of copies (copy-pipeline.ts), after copying
 * ahead of a sequential writer (copy-ahead.ts). Between two rounds no copy is in flight, so that is
 * when other tasks get the lock and failures are handled.
 *
 * The origin takes priority over the snapshots that dmiod has taken itself. If the store is full and
 * cannot grow, or the lower device has no space for a slot, one of them is dropped. If the tables or
 * slots cannot be written for another reason although the header can, all of them are dropped, and once
 * no snapshot is left, all bookmarks. If not even the header can be written, the whole lower device is
 * failing: the clients get the error, and the checkpoints survive the outage.
 *
 * Every other snapshot takes priority over the origin, so the writes fail if nothing else helps.
 */

import { ERRNO } from '../base/errno.ts';
import type { Checkpoint, SnapshotFailure } from '../base/snapshots.ts';
import { chooseSnapshotToDrop, isSnapshot, listDroppable } from './checkpoints.ts';
import { CopyAhead } from './copy-ahead.ts';
import { BATCH_CHUNKS, CopyPipeline, MAX_BATCHES } from './copy-pipeline.ts';
import { SLOT, type EraRange } from './exceptions.ts';
import { ChunkBuffers } from './io.ts';
import type { StoreSpace } from './space.ts';
import type { Store } from './store.ts';
import type { Task } from '../block/task.ts';
import { attempt, runTask, SnapshotError, toErrno } from './task.ts';
import { WritePath } from './write-path.ts';

/** A batch is tried this often before anything is given up. */
const MAX_ATTEMPTS = 3;

/** Owns the write path, and works off its waiting writes. */
export class FirstWrites {
  readonly path: WritePath;
  private readonly store: Store;
  private readonly space: StoreSpace;
  private readonly ahead: CopyAhead;
  private readonly onCleaningNeeded: () => void;
  private readonly buffers: ChunkBuffers;
  private isRunning = false;
  private pipeline: CopyPipeline | null = null;
  /** True if the last round has found the store full, and the store may still grow. */
  private needsGrowth = false;
  /** True if the current round directly follows a wait for growth. */
  private hasWaited = false;
  /** How long the next round waits for space, because the last one could drop no snapshot. */
  private spaceWaitMs = 0;
  /** The number of consecutive rounds that failed while the header was writable. */
  private failures = 0;

  /** `onCleaningNeeded` is called when extent flags have been set, or slots may have to be released. */
  constructor(store: Store, space: StoreSpace, onCleaningNeeded: () => void) {
    this.store = store;
    this.space = space;
    this.ahead = new CopyAhead(store);
    this.onCleaningNeeded = onCleaningNeeded;
    this.buffers = new ChunkBuffers(store, MAX_BATCHES * BATCH_CHUNKS);
    this.path = new WritePath(store, () => {
      this.pipeline?.wake();
      if (this.isRunning) return;
      this.isRunning = true;
      runTask(store.options.lower.loop, this.run(), () => undefined);
    });
  }

  private *run(): Task {
    while (this.path.waiting.length > 0) {
      this.hasWaited = this.needsGrowth;
      this.needsGrowth = false;
      this.spaceWaitMs = 0;
      yield* this.store.lock.run(this.runRound());
      if (this.needsGrowth) yield* this.space.waitForGrowth();
      else if (this.spaceWaitMs > 0) yield* this.space.waitForSpace(this.spaceWaitMs);
    }
    this.isRunning = false;
  }

  private *runRound(): Task {
    const result = yield* attempt(this.prepareWrites());
    this.pipeline = null;
    if (result.ok) {
      // A round that has only found the store full says nothing about an unreadable chunk. Counting
      // its failures again would also ask for growth again, without end.
      if (!this.needsGrowth) this.failures = 0;
    } else {
      const recovery = yield* attempt(this.recover(result.failure));
      if (!recovery.ok) {
        this.failures = 0;
        this.path.failWaiting(toErrno(recovery.failure));
      }
    }
    this.path.admitWaiting();
  }

  private *prepareWrites(): Task {
    const { store, path } = this;
    if (store.needsRepair) {
      yield* store.slotCounts.size > 0 ? store.repair() : store.repairHeader();
    }
    path.admitWaiting();
    if (path.waiting.length === 0) return;
    const isRetry = this.failures > 0;
    const window = isRetry ? [] : yield* this.ahead.run(path);
    if (window.length > 0) this.onCleaningNeeded();
    this.pipeline = new CopyPipeline(store, path, {
      buffers: this.buffers.list,
      ahead: this.ahead,
      window,
      isRetry,
      acceptsUnreadable: this.failures === MAX_ATTEMPTS - 1,
      onCommitted: (hasSetFlags) => {
        if (hasSetFlags) this.onCleaningNeeded();
        this.space.checkUsage();
      },
    });
    if ((yield* this.pipeline.run()) || store.unusedCopies.free()) return;
    // A failing read can take longer than the pause between two requests, so retries wait only once.
    const mayWait = !this.hasWaited || this.failures === 0;
    this.needsGrowth = mayWait && this.space.requestGrowth(!this.hasWaited);
    if (!this.needsGrowth) yield* this.makeSpace();
  }

  private listDroppable(list: readonly Checkpoint[]): Checkpoint[] {
    return listDroppable(list, this.store.header.intent?.snapshotId ?? null);
  }

  /** Drops one snapshot, or gives up the one that is being created. Failing that, the writes lack space. */
  private *makeSpace(): Task {
    const { store } = this;
    const { checkpoints } = store.header;
    const { pending } = store;
    const victim = this.chooseVictim([...checkpoints, ...(pending === null ? [] : [pending])]);
    if (victim !== undefined && victim !== pending)
      yield* store.dropSnapshots([victim], 'store-full');
    else if (pending !== null) store.setPending(null);
    else this.waitOrFail();
    // The freed slots are likely to be reused at once, so they are discarded only later.
    this.onCleaningNeeded();
  }

  private waitOrFail(): void {
    this.spaceWaitMs = this.space.noteShortage();
    if (this.spaceWaitMs === 0) this.path.failWaiting(ERRNO.ENOSPC);
  }

  private chooseVictim(list: readonly Checkpoint[]): Checkpoint | undefined {
    const order = this.listDroppable(list);
    if (order.length === 0) return undefined;
    const { tables, readers } = this.store;
    const { kinds, firstEras, lastEras } = tables.exceptions;
    // Of the slots whose newest reader is the same, the one with the fewest readers is freed first.
    const narrowest = new Map<number, EraRange>();
    for (let slot = 0; slot < kinds.length; slot += 1) {
      if (kinds[slot] === SLOT.FREE) continue;
      const firstEra = firstEras[slot] ?? 0;
      const lastEra = readers.findSnapshot(lastEras[slot] ?? 0)?.era ?? 0;
      if (firstEra > (narrowest.get(lastEra)?.firstEra ?? -1))
        narrowest.set(lastEra, { firstEra, lastEra });
    }
    const write = this.path.waiting.peek();
    const waiting: EraRange[] = [];
    for (let chunk = write?.firstChunk ?? 0; chunk <= (write?.lastChunk ?? -1); chunk += 1) {
      waiting.push(...readers.listRuns(chunk));
      if (waiting.length > 0) break;
    }
    return chooseSnapshotToDrop(list, order, [...narrowest.values()], waiting);
  }

  /** Handles a failed round, as the top of this file describes. Throws if the writes must fail. */
  private *recover(failure: SnapshotFailure): Task {
    const { store } = this;
    yield* store.commit({});
    if (toErrno(failure) === ERRNO.ENOSPC && store.unusedCopies.free()) return;
    this.failures += 1;
    if (this.failures < MAX_ATTEMPTS) return;
    this.failures = 0;
    const { checkpoints, intent, formerOriginSectors } = store.header;
    if (intent !== null || formerOriginSectors !== 0) throw new SnapshotError(failure);
    const isFull = toErrno(failure) === ERRNO.ENOSPC;
    const droppable = this.listDroppable(checkpoints);
    const victim = this.chooseVictim(checkpoints) ?? droppable[0];
    const snapshots = droppable.filter((entry) => !isFull || entry === victim);
    if (store.pending !== null) store.setPending(null);
    else if (snapshots.length > 0) yield* store.dropSnapshots(snapshots, 'store-io-error');
    else if (checkpoints.length > 0 && !checkpoints.some(isSnapshot)) {
      yield* store.commit({ checkpoints: [] });
      store.options.onEvent({ kind: 'checkpoints-dropped', cause: 'store-io-error' });
    } else if (isFull) this.waitOrFail();
    else throw new SnapshotError(failure);
    this.onCleaningNeeded();
  }
}
