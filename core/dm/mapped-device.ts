import { assert } from '../base/assert.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Bio, type BioCounter } from '../block/bio.ts';
import { bioError } from '../block/device.ts';
import type { BlockDevice, RemoteControl } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Completion, Loop } from '../block/loop.ts';
import { hasData, REQ_OP } from '../block/op.ts';
import { EXTENT_FLAG, type Extent } from '../block/extent.ts';
import type { Table, TableEntry } from './table.ts';
import type { Target } from './target.ts';

/** Bios cut at target boundaries at once, and the pieces they are cut into; more wait. */
export interface MappedDevicePools {
  readonly splits: number;
  readonly children: number;
}

const DEFAULT_POOLS: MappedDevicePools = { splits: 256, children: 1024 };
const RESERVE = 16;

/**
 * A block device made of targets (the kernel's mapped_device). A bio inside one target is handed on
 * as it is. One that crosses a boundary is cut into children, one a target, and ends with the first
 * errno among them when the last has ended. A FLUSH goes to every target.
 *
 * It can be suspended: `hold` keeps new bios back, `swap` puts another table under them, `release`
 * lets them go. What is held is the memory of who sent it, so a session looks at `isHeld` first.
 *
 * Children come from a pool. Bios that must be cut are served in order of arrival; the one at the
 * head goes on, half sent, as children come back. So one child is enough for everything to end.
 */
export class MappedDevice implements BlockDevice, BioCounter {
  readonly name: string;
  readonly loop: Loop;
  /** Of the one leg that it is mostly made of. */
  remote: RemoteControl | undefined;
  /** Bios given to targets, whole or cut, that have not ended. */
  bioCount = 0;
  private liveTable: Table;
  private suspended = false;
  /** Bios that came while it was held, in order of arrival. */
  private readonly deferredBios = new Ring<Bio>(16);
  private drainCompletion: Completion | null = null;
  private readonly splits: Pool<Split>;
  private readonly children: Pool<ChildBio>;
  /** Bios to be cut that have no split yet. */
  private readonly waiting = new Ring<Bio>(16);
  /** The one split whose children are not all sent. */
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

  get isSuspended(): boolean {
    return this.suspended;
  }

  /** Bios kept back until `release`. */
  get deferredCount(): number {
    return this.deferredBios.length;
  }

  /** Bios that were cut, or wait for it, and have not ended. Whole bios are not counted. */
  get splitsInFlight(): number {
    return this.splits.inUse + this.waiting.length;
  }

  /** From now on bios are kept back; `idle` completes when none is under way any more. */
  suspendIo(drainCompletion: Completion): void {
    assert(!this.suspended, 'a mapped device was suspended twice');
    this.suspended = true;
    if (this.bioCount === 0) this.loop.defer(drainCompletion);
    else this.drainCompletion = drainCompletion;
  }

  /** Takes back a `hold` that still waits for bios under way; its `idle` is never called. False: none does. */
  cancelSuspend(): boolean {
    if (this.drainCompletion === null) return false;
    this.drainCompletion = null;
    this.resumeIo();
    return true;
  }

  /** Another table; bios kept back will meet it. */
  swapTable(table: Table): void {
    assert(this.suspended && this.bioCount === 0, 'a table was swapped with bios in flight');
    this.liveTable = table;
  }

  resumeIo(): void {
    assert(
      this.suspended && this.drainCompletion === null,
      'a mapped device was resumed before it was idle',
    );
    this.suspended = false;
    // Not those that come meanwhile: they go straight on.
    for (let left = this.deferredBios.length; left > 0; left -= 1)
      this.mapBio(this.deferredBios.shift()!);
  }

  submit(bio: Bio): void {
    if (this.suspended) this.deferredBios.push(bio);
    else this.mapBio(bio);
  }

  /** For who has the device held and wants a bio done all the same. */
  submitWhileSuspended(bio: Bio): void {
    assert(this.suspended, 'a bio bypassed suspension on a device that is not suspended');
    this.mapBio(bio);
  }

  progress(): number {
    const { entries } = this.liveTable;
    let sum = 0;
    for (let i = 0; i < entries.length; i += 1) sum += entries[i]!.target.progress?.() ?? 0;
    return sum;
  }

  onBioCompleted(): void {
    assert(this.bioCount > 0, 'more bios completed than were submitted');
    this.bioCount -= 1;
    const drainCompletion = this.drainCompletion;
    if (this.bioCount > 0 || drainCompletion === null) return;
    this.drainCompletion = null;
    this.loop.defer(drainCompletion);
  }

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

  getAllocation(sector: number, sectors: number, run: Extent): void {
    const entry = this.table.find(sector);
    const inside = Math.min(sectors, entry.endSector - sector);
    if (entry.target.getAllocation === undefined) run.set(inside, EXTENT_FLAG.DATA);
    else entry.target.getAllocation(sector, inside, run);
  }

  getMirrorState(sector: number, sectors: number, run: Extent): void {
    const entry = this.table.find(sector);
    const inside = Math.min(sectors, entry.endSector - sector);
    if (entry.target.getMirrorState === undefined) run.set(inside, 0);
    else entry.target.getMirrorState(sector, inside, run);
  }

  /** True: some part of it is a mirror. */
  get hasMirrorState(): boolean {
    const { entries } = this.table;
    for (let i = 0; i < entries.length; i += 1) {
      if (entries[i]!.target.getMirrorState !== undefined) return true;
    }
    return false;
  }

  /** A child has ended; called in completion context. */
  onChildCompleted(child: ChildBio): void {
    const split = child.split;
    assert(split !== null, 'a child bio completed twice');
    if (child.error !== 0 && split.error === 0) split.error = child.error;
    child.split = null;
    this.children.put(child);
    this.dropReference(split);
    this.dispatch();
  }

  /** Null when the bio concerns several targets. */
  private findSingleTarget(bio: Bio): Target | null {
    const isFlush = bio.op === REQ_OP.FLUSH;
    if (isFlush && this.table.entries.length > 1) return null;
    const entry = this.table.find(isFlush ? 0 : bio.sector);
    return isFlush || bio.sector + bio.sectors <= getSplitBoundary(entry, bio)
      ? entry.target
      : null;
  }

  /** Sends what can be sent. What cannot waits for a child or a split to come back. */
  private dispatch(): void {
    for (;;) {
      const split = this.current ?? this.startNextSplit();
      if (split === null) return;
      this.current = split;
      if (!this.submitRemaining(split)) return;
      this.current = null;
      // A child just sent cannot have ended: endings wait for the loop.
      assert(split.references > 1, 'a child bio completed synchronously inside map');
      this.dropReference(split);
    }
  }

  /** Null: nobody waits, or no split is free. */
  private startNextSplit(): Split | null {
    const bio = this.waiting.peek();
    if (bio === undefined) return null;
    const split = this.splits.get();
    if (split === undefined) return null;
    this.waiting.shift();
    split.begin(bio);
    return split;
  }

  /** False: the pool of children ran out. */
  private submitRemaining(split: Split): boolean {
    const bio = split.parent();
    return bio.op === REQ_OP.FLUSH
      ? this.submitFlushes(split, bio)
      : this.submitChildren(split, bio);
  }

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

/** The sector before which a bio must end that begins at `bio.sector`. */
function getSplitBoundary(entry: TableEntry, bio: Bio): number {
  const maxIoSectors = entry.target.maxIoSectors;
  if (maxIoSectors === undefined || !hasData(bio.op)) return entry.endSector;
  const start = bio.sector - entry.startSector;
  const end = bio.sector + maxIoSectors - (start % maxIoSectors);
  return end < entry.endSector ? end : entry.endSector;
}

/** A bio that is being cut, and how far that has come. */
class Split {
  bio: Bio | null = null;
  /** The first errno among the children. */
  error = 0;
  /** Children under way, plus one until the last is sent. */
  references = 0;
  /** Data: sectors given to children. FLUSH: targets that were told. */
  sectorsDone = 0;
  entriesDone = 0;
  /** Where the next child's memory begins. */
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

  /** Gives the child the next `bytes` of the memory: pieces are copied into its table, not bytes. */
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

class ChildBio extends Bio {
  split: Split | null = null;
  private readonly device: MappedDevice;

  constructor(device: MappedDevice) {
    super();
    this.device = device;
  }

  /** Flags are the parent's: FUA asks the same of every piece. */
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
