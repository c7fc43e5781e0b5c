/*
 * The mapped device: a block device whose sectors a table assigns to targets, like the kernel's
 * `struct mapped_device`.
 *
 * A bio that lies within one target is passed to that target unchanged. A bio that crosses a target
 * boundary, or a boundary that the target sets with `maxIoSectors`, is split into child bios. A
 * FLUSH is sent to every target. A `Split` tracks the children of one parent bio. The parent
 * completes after the last child, with the errno of the first child that failed.
 *
 * Splits and children come from bounded pools. Bios that need splitting are served in FIFO order,
 * and only the oldest can be partly dispatched. That bio continues as children return to the pool,
 * so one child is enough to guarantee progress.
 *
 * Suspending a device takes three steps: `suspendIo` defers new bios and waits for those in flight,
 * `swapTable` optionally replaces the table, and `resumeIo` submits the deferred bios. suspend.ts
 * adds the flush and the target callbacks.
 */

import { assert } from '../base/assert.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Bio, type BioCounter } from '../block/bio.ts';
import { bioError } from '../block/device.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Completion, Loop } from '../block/loop.ts';
import { hasData, REQ_OP } from '../block/op.ts';
import { EXTENT_FLAG, type Extent, type FetchCallback } from '../block/extent.ts';
import { Table, type TableEntry } from './table.ts';
import type { Target } from './target.ts';

/**
 * Pool limits: the number of bios that can be split at once, and the total number of child bios.
 * Further bios wait.
 */
export interface MappedDevicePools {
  readonly splits: number;
  readonly children: number;
}

const DEFAULT_POOLS: MappedDevicePools = { splits: 256, children: 1024 };
/** The number of objects that each pool preallocates. */
const RESERVE = 16;

/** A block device that routes each bio to the targets of its table. */
export class MappedDevice implements BlockDevice, BioCounter {
  readonly name: string;
  readonly loop: Loop;
  /** The number of submitted bios in flight, excluding deferred bios. A split bio counts once. */
  bioCount = 0;
  private liveTable: Table;
  private suspended = false;
  /** Bios that arrived while the device was suspended, in order of arrival. */
  private readonly deferredBios = new Ring<Bio>(16);
  private drainCompletion: Completion | null = null;
  private readonly splits: Pool<Split>;
  private readonly children: Pool<ChildBio>;
  /** Bios that need splitting and are waiting for their turn. */
  private readonly waiting = new Ring<Bio>(16);
  /** The split that is partly dispatched, if any. */
  private current: Split | null = null;

  constructor(name: string, table: Table, loop: Loop, pools: MappedDevicePools = DEFAULT_POOLS) {
    this.name = name;
    this.loop = loop;
    this.liveTable = table;
    this.splits = new Pool(Math.min(RESERVE, pools.splits), pools.splits, () => new Split());
    this.children = new Pool(
      Math.min(RESERVE, pools.children),
      pools.children,
      () => new ChildBio(this),
    );
  }

  get table(): Table {
    return this.liveTable;
  }

  get sectors(): number {
    return this.liveTable.sectors;
  }

  get limits(): QueueLimits {
    return this.liveTable.limits;
  }

  /**
   * True while new bios are deferred. NBD sessions check this and hold back new requests, because
   * each deferred bio would tie up a payload buffer until the resume.
   */
  get isSuspended(): boolean {
    return this.suspended;
  }

  /** The number of bios that are deferred until `resumeIo`. */
  get deferredCount(): number {
    return this.deferredBios.length;
  }

  /** The number of incomplete bios that have been split or are waiting to be split. */
  get splitsInFlight(): number {
    return this.splits.inUse + this.waiting.length;
  }

  /**
   * Starts deferring new bios. Once no bio is in flight, the loop (the queue of completion
   * callbacks) calls `drainCompletion.complete`.
   */
  suspendIo(drainCompletion: Completion): void {
    assert(!this.suspended, 'a mapped device was suspended twice');
    this.suspended = true;
    if (this.bioCount === 0) this.loop.defer(drainCompletion);
    else this.drainCompletion = drainCompletion;
  }

  /**
   * Cancels a `suspendIo` that is still waiting for bios in flight, and resumes I/O. The drain
   * completion is never called. Returns false if no suspend is waiting.
   */
  cancelSuspend(): boolean {
    if (this.drainCompletion === null) return false;
    this.drainCompletion = null;
    this.resumeIo();
    return true;
  }

  /**
   * Replaces the table of a suspended, idle device. Deferred bios will be mapped with the new
   * table.
   */
  swapTable(table: Table): void {
    assert(this.suspended && this.bioCount === 0, 'a table was swapped with bios in flight');
    this.liveTable = table;
  }

  /** Extends the only target of a suspended, idle device, after the target itself has grown. */
  growTarget(sectors: number): void {
    const { target } = this.liveTable.find(0);
    assert(this.liveTable.entries.length === 1, 'only a single target can grow');
    // eslint-disable-next-line no-restricted-syntax -- runs only while a device grows
    this.swapTable(new Table([{ startSector: 0, endSector: sectors, target }]));
  }

  /**
   * Ends the suspension and submits the deferred bios in order. The device must have finished
   * draining.
   */
  resumeIo(): void {
    assert(
      this.suspended && this.drainCompletion === null,
      'a mapped device was resumed before it was idle',
    );
    this.suspended = false;
    // Process only the bios that are already deferred. A bio that arrives from now on is mapped at
    // once.
    for (let left = this.deferredBios.length; left > 0; left -= 1)
      this.mapBio(this.deferredBios.shift()!);
  }

  /** Maps the bio to the targets, or defers the bio until `resumeIo` if the device is suspended. */
  submit(bio: Bio): void {
    if (this.suspended) this.deferredBios.push(bio);
    else this.mapBio(bio);
  }

  /**
   * Submits a bio despite the suspension. The code that suspended the device uses this to flush.
   */
  submitWhileSuspended(bio: Bio): void {
    assert(this.suspended, 'a bio bypassed suspension on a device that is not suspended');
    this.mapBio(bio);
  }

  /**
   * Returns the sum of the targets' progress counters, which increase while the underlying disks
   * write back their cache. A caller uses the sum to distinguish a slow flush from a hung one.
   */
  progress(): number {
    const { entries } = this.liveTable;
    let sum = 0;
    for (let i = 0; i < entries.length; i += 1) sum += entries[i]!.target.progress?.() ?? 0;
    return sum;
  }

  /**
   * Counts a completed bio, and finishes a pending suspend if that bio was the last one in flight.
   */
  onBioCompleted(): void {
    assert(this.bioCount > 0, 'more bios completed than were submitted');
    this.bioCount -= 1;
    const drainCompletion = this.drainCompletion;
    if (this.bioCount > 0 || drainCompletion === null) return;
    this.drainCompletion = null;
    this.loop.defer(drainCompletion);
  }

  /**
   * Validates the bio, then passes it to a single target or queues it for splitting. An invalid or
   * empty bio completes without reaching a target.
   */
  private mapBio(bio: Bio): void {
    const error = bioError(this, bio);
    if (error !== 0 || (bio.sectors === 0 && bio.op !== REQ_OP.FLUSH)) {
      bio.error = error;
      this.loop.defer(bio);
      return;
    }
    assert(bio.counter === null, 'a bio was submitted to two mapped devices');
    bio.counter = this;
    this.bioCount += 1;
    const target = this.findSingleTarget(bio);
    if (target !== null) {
      target.map(bio);
      return;
    }
    this.waiting.push(bio);
    this.dispatch();
  }

  /**
   * Reports the allocation state at `sector`, up to the end of that sector's target. A target that
   * cannot tell is reported as data.
   */
  getAllocation(sector: number, sectors: number, extent: Extent): void {
    const entry = this.table.find(sector);
    const inside = Math.min(sectors, entry.endSector - sector);
    if (entry.target.getAllocation === undefined) extent.set(inside, EXTENT_FLAG.DATA);
    else entry.target.getAllocation(sector, inside, extent);
  }

  /** Passes the call to the target at `sector`, unless the device is suspended and allows no I/O. */
  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    const entry = this.table.find(sector);
    const inside = Math.min(sectors, entry.endSector - sector);
    return !this.isSuspended && entry.target.fetchAllocation?.(sector, inside, done) === true;
  }

  /**
   * Reports the RAID 1 synchronization flags (such as dirty or out of sync) at `sector`, up to the
   * end of that sector's target. The flags are 0 if the target is not a mirror.
   */
  getMirrorState(sector: number, sectors: number, extent: Extent): void {
    const entry = this.table.find(sector);
    const inside = Math.min(sectors, entry.endSector - sector);
    if (entry.target.getMirrorState === undefined) extent.set(inside, 0);
    else entry.target.getMirrorState(sector, inside, extent);
  }

  /** True if any target is a mirror. */
  get hasMirrorState(): boolean {
    const { entries } = this.table;
    for (let i = 0; i < entries.length; i += 1) {
      if (entries[i]!.target.getMirrorState !== undefined) return true;
    }
    return false;
  }

  /**
   * Records a child's result, completes the parent if this was the last child, and continues
   * dispatching. Runs inside a completion callback.
   */
  onChildCompleted(child: ChildBio): void {
    const split = child.split;
    assert(split !== null, 'a child bio completed twice');
    if (child.error !== 0 && split.error === 0) split.error = child.error;
    child.split = null;
    this.children.put(child);
    this.dropReference(split);
    this.dispatch();
  }

  /** Returns the target that can take the whole bio, or null if the bio must be split. */
  private findSingleTarget(bio: Bio): Target | null {
    const isFlush = bio.op === REQ_OP.FLUSH;
    if (isFlush && this.table.entries.length > 1) return null;
    const entry = this.table.find(isFlush ? 0 : bio.sector);
    return isFlush || bio.sector + bio.sectors <= getSplitBoundary(entry, bio)
      ? entry.target
      : null;
  }

  /**
   * Splits and submits waiting bios until none remain or a pool runs out. The next child completion
   * calls this method again.
   */
  private dispatch(): void {
    for (;;) {
      const split = this.current ?? this.startNextSplit();
      if (split === null) return;
      this.current = split;
      if (!this.submitRemaining(split)) return;
      this.current = null;
      // Check that the child bio that was just submitted is still in flight. Targets must complete
      // bios through the event loop, never synchronously.
      assert(split.references > 1, 'a child bio completed synchronously inside map');
      this.dropReference(split);
    }
  }

  /**
   * Starts splitting the oldest waiting bio. Returns null if no bio is waiting or no `Split` is
   * free.
   */
  private startNextSplit(): Split | null {
    const bio = this.waiting.peek();
    if (bio === undefined) return null;
    const split = this.splits.get();
    if (split === undefined) return null;
    this.waiting.shift();
    split.begin(bio);
    return split;
  }

  /**
   * Submits the remaining children of `split`. Returns false if the pool of children ran out first.
   */
  private submitRemaining(split: Split): boolean {
    const bio = split.parent();
    return bio.op === REQ_OP.FLUSH
      ? this.submitFlushes(split, bio)
      : this.submitChildren(split, bio);
  }

  /**
   * Sends a child FLUSH to each target that has not received one yet. Returns false if the pool of
   * children ran out first.
   */
  private submitFlushes(split: Split, bio: Bio): boolean {
    const entries = this.table.entries;
    for (
      let entry = entries[split.entriesDone];
      entry !== undefined;
      entry = entries[split.entriesDone]
    ) {
      const child = this.children.get();
      if (child === undefined) return false;
      child.begin(split, bio, 0, 0);
      split.entriesDone += 1;
      entry.target.map(child);
    }
    return true;
  }

  /**
   * Splits the rest of the bio at each `getSplitBoundary` and passes the children to their targets.
   * Returns false if the pool of children ran out first.
   */
  private submitChildren(split: Split, bio: Bio): boolean {
    while (split.sectorsDone < bio.sectors) {
      const child = this.children.get();
      if (child === undefined) return false;
      const sector = bio.sector + split.sectorsDone;
      const entry = this.table.find(sector);
      const bioSectorsLeft = bio.sectors - split.sectorsDone;
      child.op = bio.op;
      child.sector = sector;
      const targetSectorsLeft = getSplitBoundary(entry, child) - sector;
      const sectors = bioSectorsLeft < targetSectorsLeft ? bioSectorsLeft : targetSectorsLeft;
      child.begin(split, bio, sector, sectors);
      if (hasData(bio.op)) split.assignVecs(child, sectors * SECTOR_SIZE);
      split.sectorsDone += sectors;
      entry.target.map(child);
    }
    return true;
  }

  /**
   * Decrements `split.references`. At zero, all children have been submitted and have completed, so
   * this puts the split back into its pool and completes the parent with the first error of its
   * children.
   */
  private dropReference(split: Split): void {
    assert(split.references > 0, 'a split bio completed twice');
    split.references -= 1;
    if (split.references > 0) return;
    const bio = split.parent();
    bio.error = split.error;
    split.bio = null;
    this.splits.put(split);
    bio.complete();
  }
}

/**
 * Returns the first sector that a bio starting at `bio.sector` must not include: the end of the
 * target or, for a READ or WRITE, the next `maxIoSectors` boundary if that comes first.
 */
function getSplitBoundary(entry: TableEntry, bio: Bio): number {
  const maxIoSectors = entry.target.maxIoSectors;
  if (maxIoSectors === undefined || !hasData(bio.op)) return entry.endSector;
  const start = bio.sector - entry.startSector;
  const end = bio.sector + maxIoSectors - (start % maxIoSectors);
  return end < entry.endSector ? end : entry.endSector;
}

/** The state of one parent bio that is being split into children. */
class Split {
  bio: Bio | null = null;
  /** The errno of the first child that failed, or 0. */
  error = 0;
  /** The number of children in flight, plus one until the last child has been submitted. */
  references = 0;
  /**
   * The number of sectors assigned to children so far. A FLUSH counts targets in `entriesDone`
   * instead.
   */
  sectorsDone = 0;
  entriesDone = 0;
  /** The position in the parent's vectors at which the next child's memory starts. */
  private vecIndex = 0;
  private vecDoneBytes = 0;

  begin(bio: Bio): void {
    assert(this.bio === null, 'a split is in use');
    this.bio = bio;
    this.error = 0;
    this.references = 1;
    this.sectorsDone = 0;
    this.entriesDone = 0;
    this.vecIndex = 0;
    this.vecDoneBytes = 0;
  }

  parent(): Bio {
    assert(this.bio !== null, 'a split without its bio');
    return this.bio;
  }

  /**
   * Points the child's vectors at the next `bytes` bytes of the parent's memory. No data is copied.
   */
  assignVecs(child: ChildBio, bytes: number): void {
    const bio = this.parent();
    let restBytes = bytes;
    let count = 0;
    while (restBytes > 0) {
      const source = bio.vecs[this.vecIndex];
      assert(source !== undefined, 'the memory of a bio is shorter than its range');
      assert(this.vecIndex < bio.vecCount, 'a bio is longer than its vectors');
      const leftBytes = source.length - this.vecDoneBytes;
      const takenBytes = restBytes < leftBytes ? restBytes : leftBytes;
      const vec = child.ownVec(count);
      vec.page = source.page;
      vec.offset = source.offset + this.vecDoneBytes;
      vec.length = takenBytes;
      count += 1;
      restBytes -= takenBytes;
      this.vecDoneBytes += takenBytes;
      if (takenBytes < leftBytes) continue;
      this.vecIndex += 1;
      this.vecDoneBytes = 0;
    }
    child.vecs = child.ownVecs;
    child.vecCount = count;
  }
}

/** One part of a split bio, which reports its completion to the mapped device. */
class ChildBio extends Bio {
  split: Split | null = null;
  private readonly device: MappedDevice;

  constructor(device: MappedDevice) {
    super();
    this.device = device;
  }

  /**
   * Initializes the child for a range of `parent`, without memory, and takes a reference on
   * `split`. The child inherits all flags, because FUA must apply to every part.
   */
  begin(split: Split, parent: Bio, sector: number, sectors: number): void {
    assert(this.split === null, 'a child bio is in use');
    this.split = split;
    this.op = parent.op;
    this.flags = parent.flags;
    this.bufferRef = parent.bufferRef;
    this.sector = sector;
    this.sectors = sectors;
    this.vecCount = 0;
    this.error = 0;
    split.references += 1;
  }

  override complete(): void {
    this.device.onChildCompleted(this);
  }
}
