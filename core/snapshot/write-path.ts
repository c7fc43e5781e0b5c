/*
 * The path of every WRITE, WRITE_ZEROES and DISCARD to the origin.
 *
 * A write is admitted to the lower device as soon as no snapshot needs the old content of its
 * chunks and the era map can record it without I/O. That test is three array reads
 * per chunk, and allocates nothing. Any other write waits for a commit (copy-pipeline.ts).
 *
 * A DISCARD never causes a copy, because `fstrim` would otherwise fill the store. It skips the
 * chunks that a snapshot still reads from the origin.
 */

import { assert } from '../base/assert.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { Completion } from '../block/loop.ts';
import { REQ_OP } from '../block/op.ts';
import type { Store } from './store.ts';

/** A client's write, and at the same time the bio that carries it to the lower device. */
class OriginWrite extends Bio {
  parent: Bio | null = null;
  firstChunk = 0;
  lastChunk = 0;
  /** The chunks before this one need no copy, as long as the era is `checkedEra`. */
  nextChunk = 0;
  checkedEra = 0;
  private readonly path: WritePath;

  constructor(path: WritePath) {
    super();
    this.path = path;
  }

  override complete(): void {
    this.releaseCounter();
    this.path.onCompleted(this);
  }
}

/** Admits writes to the origin, and counts them so that the era can change between writes. */
export class WritePath {
  /** The writes that could not be admitted yet, in order of arrival. */
  readonly waiting = new Ring<OriginWrite>(64);
  /** While true, every write waits. Only the holder of the store's lock sets this. */
  isFrozen = false;
  private readonly store: Store;
  private readonly lower: BlockDevice;
  private readonly onWaiting: () => void;
  /** The submitters bound the number of their bios, and thereby this pool. */
  private readonly writes: Pool<OriginWrite>;
  private inFlight = 0;
  private drained: Completion | null = null;

  /** `onWaiting` is called whenever a write has to wait. */
  constructor(store: Store, onWaiting: () => void) {
    this.store = store;
    this.lower = store.options.lower;
    this.onWaiting = onWaiting;
    this.writes = new Pool(16, Infinity, () => new OriginWrite(this));
  }

  /** Starts a valid, nonempty write. */
  submit(bio: Bio): void {
    const write = this.writes.get()!;
    write.parent = bio;
    this.locateChunks(write);
    if (this.tryAdmit(write)) return;
    this.waiting.push(write);
    this.onWaiting();
  }

  /** Adapts the waiting writes to a new chunk size. No write may be in flight. */
  onChunkSizeChanged(): void {
    for (let left = this.waiting.length; left > 0; left -= 1) {
      const write = this.waiting.shift()!;
      this.locateChunks(write);
      this.waiting.push(write);
    }
  }

  admitWaiting(): void {
    for (let left = this.waiting.length; left > 0; left -= 1) {
      const write = this.waiting.shift()!;
      if (!this.tryAdmit(write)) this.waiting.push(write);
    }
  }

  failWaiting(errno: number): void {
    while (this.waiting.length > 0)
      this.lower.loop.defer(this.release(this.waiting.shift()!, errno));
    this.checkDrained();
  }

  /** Completes `drained` once no write is in flight and, unless the path is frozen, none waits. */
  drain(drained: Completion): void {
    assert(this.drained === null, 'the write path is already being drained');
    this.drained = drained;
    this.checkDrained();
  }

  /** Returns the write's first chunk that needs a copy, or `lastChunk + 1` if there is none. */
  findChunkToCopy(write: OriginWrite): number {
    const { store } = this;
    if (write.parent!.op === REQ_OP.DISCARD) return write.lastChunk + 1;
    if (write.checkedEra !== store.era) {
      write.checkedEra = store.era;
      write.nextChunk = write.firstChunk;
    }
    while (write.nextChunk <= write.lastChunk && !store.needsCopy(write.nextChunk)) {
      write.nextChunk += 1;
    }
    return write.nextChunk;
  }

  /** Continues a DISCARD with its next run of chunks, or completes the client's bio. */
  onCompleted(write: OriginWrite): void {
    const { parent } = write;
    assert(parent !== null, 'a write to the origin completed twice');
    const end = write.sector + write.sectors;
    if (write.error === 0 && end < parent.sector + parent.sectors) {
      this.submitDiscard(write, end);
      return;
    }
    this.inFlight -= 1;
    this.release(write, write.error);
    if (this.drained !== null) this.checkDrained();
    parent.complete();
  }

  private locateChunks(write: OriginWrite): void {
    const { chunkSectors, era } = this.store;
    const bio = write.parent!;
    write.firstChunk = Math.floor(bio.sector / chunkSectors);
    write.lastChunk = Math.floor((bio.sector + bio.sectors - 1) / chunkSectors);
    write.nextChunk = write.firstChunk;
    write.checkedEra = era;
  }

  /** Records the write in the era map and sends it on. Returns false if it has to wait instead. */
  private tryAdmit(write: OriginWrite): boolean {
    const { store } = this;
    if (this.isFrozen || store.needsRepair) return false;
    const parent = write.parent!;
    const isDiscard = parent.op === REQ_OP.DISCARD;
    const isTracking = store.trackedSinceEra <= store.era;
    if (isTracking) {
      if (this.findChunkToCopy(write) <= write.lastChunk) return false;
      const { eraMap } = store.tables;
      for (let chunk = write.firstChunk; chunk <= write.lastChunk; chunk += 1) {
        if (!eraMap.mayWrite(chunk, store.era) && !(isDiscard && this.skipsDiscard(chunk)))
          return false;
      }
      for (let chunk = write.firstChunk; chunk <= write.lastChunk; chunk += 1) {
        if (!(isDiscard && this.skipsDiscard(chunk))) eraMap.stamp(chunk, store.era);
      }
    }
    this.inFlight += 1;
    write.op = parent.op;
    write.flags = parent.flags;
    write.vecs = parent.vecs;
    write.vecCount = parent.vecCount;
    write.bufferRef = parent.bufferRef;
    write.error = 0;
    write.sector = parent.sector;
    write.sectors = parent.sectors;
    if (isDiscard && isTracking) this.submitDiscard(write, parent.sector);
    else this.lower.submit(write);
    return true;
  }

  /** Returns true if discarding the chunk would cost a slot, which includes making use of an unused copy. */
  private skipsDiscard(chunk: number): boolean {
    return this.store.needsCopy(chunk) || this.store.unusedCopies.has(chunk);
  }

  /** Submits the first run of chunks from `sector` on that may be discarded, which can be empty. */
  private submitDiscard(write: OriginWrite, sector: number): void {
    const { chunkSectors } = this.store;
    const end = write.parent!.sector + write.parent!.sectors;
    let chunk = Math.floor(sector / chunkSectors);
    while (chunk <= write.lastChunk && !this.mayDiscard(chunk)) chunk += 1;
    write.sector = Math.min(end, Math.max(sector, chunk * chunkSectors));
    while (chunk <= write.lastChunk && this.mayDiscard(chunk)) chunk += 1;
    write.sectors = Math.min(end, chunk * chunkSectors) - write.sector;
    if (write.sectors > 0) this.lower.submit(write);
    else this.lower.loop.defer(write);
  }

  /**
   * Returns true if the chunk's change is both recorded and harmless to snapshots. After a failed
   * write to the store, an exception may not be durable, so nothing more is discarded.
   */
  private mayDiscard(chunk: number): boolean {
    const { store } = this;
    const isRecorded = store.tables.eraMap.eras[chunk] === store.era;
    return isRecorded && !store.needsCopy(chunk) && !store.needsRepair;
  }

  /** Puts the write back into the pool, and returns the client's bio with its result set. */
  private release(write: OriginWrite, errno: number): Bio {
    const parent = write.parent!;
    parent.error = errno;
    write.parent = null;
    write.vecs = write.ownVecs;
    write.bufferRef = null;
    this.writes.put(write);
    return parent;
  }

  private checkDrained(): void {
    const { drained } = this;
    if (drained === null || this.inFlight > 0) return;
    if (this.waiting.length > 0 && !this.isFrozen) return;
    this.drained = null;
    this.lower.loop.defer(drained);
  }
}
