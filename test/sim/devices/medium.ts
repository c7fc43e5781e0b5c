/*
 * The content of a simulated disk: durable storage with a volatile write cache on top. Each sector
 * holds one number (`SectorValue`) that identifies its content.
 *
 * A "lost" block is one that a failed flush dropped from writeback. As in the Linux page cache,
 * reads still return the new data until the block is evicted, but no later flush writes it.
 *
 * A loss is "recorded" once the daemon has noted the failed flush in its metadata. The medium's
 * sequence number counts completed writes, and determines which writes a flush covers.
 */

import type { Prng } from '../../support/util/prng.ts';
import { at, wordAt } from '../util/at.ts';
import type { SectorValue } from '../model/content.ts';

/** One written version of a block that is not yet known to be durable. */
interface CachedVersion {
  readonly values: readonly SectorValue[];
  /**
   * The medium's sequence number when the write completed, or Infinity while the write is in
   * flight.
   */
  completedSeq: number;
}

/**
 * Tracks what a disk returns now and what a power cut may leave. A block (512 or 4096 bytes) is
 * written atomically. The cache keeps every version of a block since the last flush, and a power
 * cut may preserve any one of them or none, independently for each block.
 */
export class Medium {
  readonly sectors: number;
  readonly blockSectors: number;
  /** The content of stable storage. */
  readonly durable: Uint32Array;
  /** The content that a read returns now. */
  readonly visible: Uint32Array;
  private readonly versions = new Map<number, CachedVersion[]>();
  private readonly lostBlocks = new Set<number>();
  /**
   * The lost blocks whose loss the daemon has recorded. `restoreUnrecordedLoss` does not restore
   * these.
   */
  private readonly recordedLostBlocks = new Set<number>();
  private sequence = 0;
  /** The blocks written since `startTracking`, or null if tracking is off. */
  private trackedBlocks: Set<number> | null = null;
  /** Only changes at or after this sector increase `metadataVersion`. */
  watchFrom = Infinity;
  private watchedChanges = 0;
  /** True once a scenario has changed the content other than by a write or a power cut. */
  wasTamperedWith = false;
  /** The same for the sectors from `watchFrom` on. */
  wasMetadataTamperedWith = false;
  /** True once `restoreImage` has rolled the disk back. */
  wasRestored = false;

  constructor(sectors: number, blockSectors: number, fill: SectorValue) {
    this.sectors = sectors;
    this.blockSectors = blockSectors;
    this.durable = new Uint32Array(sectors).fill(fill);
    this.visible = new Uint32Array(sectors).fill(fill);
  }

  /**
   * A counter that increases with each durable or visible change at or after sector `watchFrom`.
   * Callers use it to cache decoded metadata.
   */
  get metadataVersion(): number {
    return this.watchedChanges;
  }

  /**
   * Increases `metadataVersion` if a change extends to sector `watchFrom` or beyond. `end` is the
   * first sector after the change.
   */
  private countChange(end: number): void {
    if (end > this.watchFrom) this.watchedChanges += 1;
  }

  /** Like `countChange`, for a change that neither a write nor a power cut has made. */
  private countTampering(end: number): void {
    this.countChange(end);
    this.wasTamperedWith = true;
    this.wasMetadataTamperedWith ||= end > this.watchFrom;
  }

  /**
   * Zeroes the durable and visible content from `sector` to the end. Leaves the cached versions
   * alone, unlike `discardFrom`.
   */
  clearFrom(sector: number): void {
    this.countChange(Infinity);
    this.durable.fill(0, sector);
    this.visible.fill(0, sector);
  }

  /**
   * Drops cached blocks from `sector` on and zeroes that range, as truncating and re-extending a
   * file does.
   */
  discardFrom(sector: number): void {
    for (const block of [...this.versions.keys(), ...this.lostBlocks]) {
      if ((block + 1) * this.blockSectors <= sector) continue;
      this.versions.delete(block);
      this.lostBlocks.delete(block);
    }
    this.countTampering(Infinity);
    this.clearFrom(sector);
  }

  /**
   * Silently changes one sector, both durably and visibly, and drops the cached versions of its
   * block.
   */
  corruptSector(sector: number, value: SectorValue): void {
    this.countTampering(sector + 1);
    this.durable[sector] = value;
    this.visible[sector] = value;
    this.versions.delete(Math.floor(sector / this.blockSectors));
  }

  /**
   * Returns a copy of the visible content, with which `restoreImage` can later roll the disk back.
   */
  captureImage(): Uint32Array {
    return this.visible.slice();
  }

  /** Replaces the whole content with `image` and empties the cache. */
  restoreImage(image: Uint32Array): void {
    this.wasRestored = true;
    this.countTampering(Infinity);
    this.versions.clear();
    this.lostBlocks.clear();
    this.durable.set(image);
    this.visible.set(image);
  }

  /** Starts recording which blocks are written, for `overlayTrackedWrites`. */
  startTracking(): void {
    this.trackedBlocks = new Set();
  }

  /**
   * Returns a copy of `image` with the current content of all blocks written since `startTracking`.
   */
  overlayTrackedWrites(image: Uint32Array): Uint32Array {
    const merged = image.slice();
    for (const block of this.trackedBlocks ?? []) {
      const first = block * this.blockSectors;
      merged.set(this.visible.subarray(first, first + this.blockSectors), first);
    }
    return merged;
  }

  get currentSeq(): number {
    return this.sequence;
  }

  /**
   * Adds a new version of a whole block to the cache and makes it visible. The block no longer
   * counts as lost. Flushes do not cover the new version until `onWriteDone`.
   */
  writeToCache(block: number, values: readonly SectorValue[]): void {
    const versions = this.versions.get(block);
    const version: CachedVersion = { values, completedSeq: Infinity };
    if (versions === undefined) this.versions.set(block, [version]);
    else versions.push(version);
    this.lostBlocks.delete(block);
    this.trackedBlocks?.add(block);
    this.setVisible(block, values);
  }

  private setVisible(block: number, values: readonly SectorValue[]): void {
    const first = block * this.blockSectors;
    this.countChange(first + this.blockSectors);
    for (let i = 0; i < values.length; i += 1) this.visible[first + i] = at(values, i);
  }

  private persist(block: number, values: readonly SectorValue[]): void {
    const first = block * this.blockSectors;
    this.countChange(first + this.blockSectors);
    for (let i = 0; i < values.length; i += 1) this.durable[first + i] = at(values, i);
  }

  /**
   * Silently changes a block, both durably and visibly. The block's cached versions are dropped,
   * and it no longer counts as lost.
   */
  corruptBlock(block: number, values: readonly SectorValue[]): void {
    this.versions.delete(block);
    this.lostBlocks.delete(block);
    this.countTampering((block + 1) * this.blockSectors);
    this.persist(block, values);
    this.setVisible(block, values);
  }

  /**
   * Marks the write to blocks `first` through `last` as completed, so that later flushes cover it.
   */
  onWriteDone(first: number, last: number): void {
    this.sequence += 1;
    for (let block = first; block <= last; block += 1) {
      const versions = this.versions.get(block) ?? [];
      // Mark the block's versions as complete, newest first. Stop at the first one that is already
      // complete, because earlier calls have marked all older versions.
      for (let i = versions.length - 1; i >= 0; i -= 1) {
        const version = at(versions, i);
        if (version.completedSeq !== Infinity) break;
        version.completedSeq = this.sequence;
      }
    }
  }

  /**
   * Makes durable all writes that had completed by sequence number `submitSeq`. Later writes stay
   * in the cache.
   */
  flush(submitSeq: number): void {
    for (const block of this.versions.keys()) this.flushBlock(block, submitSeq);
  }

  /** Makes blocks `first` through `last` durable, as FUA does. */
  flushRange(first: number, last: number): void {
    for (let block = first; block <= last; block += 1) this.flushBlock(block, Infinity);
  }

  /** Simulates a failed flush: each cached block is lost with a probability of one half. */
  loseRandomBlocks(prng: Prng): void {
    for (const block of [...this.versions.keys()]) {
      if (prng.ratio(1, 2)) continue;
      this.versions.delete(block);
      this.lostBlocks.add(block);
      this.recordedLostBlocks.delete(block);
    }
  }

  /** Whether any lost block is still visible. */
  get hasLostBlocks(): boolean {
    return this.lostBlocks.size > 0;
  }

  /**
   * Notes that the daemon has recorded the current losses in its metadata, so that the next daemon
   * is expected to know of them.
   */
  markLossRecorded(): void {
    for (const block of this.lostBlocks) {
      if (this.recordedLostBlocks.has(block)) continue;
      this.recordedLostBlocks.add(block);
    }
  }

  /** Evicts the lost blocks, so that reads return the older durable content. */
  evictLostBlocks(): void {
    for (const block of this.lostBlocks) {
      const first = block * this.blockSectors;
      this.countChange(first + this.blockSectors);
      this.visible.set(this.durable.subarray(first, first + this.blockSectors), first);
    }
    this.lostBlocks.clear();
  }

  /**
   * Fills the sectors before `end` with `value` and empties the cache, as if another program had
   * used the disk.
   */
  overwrite(value: SectorValue, end = this.sectors): void {
    this.versions.clear();
    this.lostBlocks.clear();
    this.countTampering(end);
    this.durable.fill(value, 0, end);
    this.visible.fill(value, 0, end);
  }

  /**
   * Puts the lost blocks whose loss was not recorded back into the cache, so that a later flush
   * writes them. This undoes a loss if the daemon died before it could record the failed flush. No
   * implementation could know of such a loss, so the simulator must not report it as a bug.
   */
  restoreUnrecordedLoss(): void {
    for (const block of this.lostBlocks) {
      if (this.recordedLostBlocks.has(block)) continue;
      this.lostBlocks.delete(block);
      const first = block * this.blockSectors;
      const values = [...this.visible.subarray(first, first + this.blockSectors)];
      const versions = this.versions.get(block) ?? [];
      this.versions.set(block, [{ values, completedSeq: this.sequence }, ...versions]);
    }
  }

  /** Drops the cache. For each block, one cached version or none becomes durable. */
  powerCut(prng: Prng): void {
    for (const [block, versions] of this.versions) {
      const survivor = prng.below(versions.length + 1);
      if (survivor > 0) this.persist(block, at(versions, survivor - 1).values);
    }
    this.countChange(Infinity);
    this.versions.clear();
    this.lostBlocks.clear();
    this.visible.set(this.durable);
  }

  /** Returns whether the sector holds `value` after every possible power cut. */
  isCertain(sector: number, value: SectorValue): boolean {
    if (this.durable[sector] !== value) return false;
    const versions = this.versions.get(Math.floor(sector / this.blockSectors));
    if (versions === undefined) return true;
    const offsetInBlock = sector % this.blockSectors;
    return versions.every((version) => version.values[offsetInBlock] === value);
  }

  /** Calls `visit` with every value that a power cut could leave in the sector. */
  forEachPossibleValue(sector: number, visit: (value: SectorValue) => void): void {
    visit(wordAt(this.durable, sector));
    if (this.versions.size === 0) return;
    const versions = this.versions.get(Math.floor(sector / this.blockSectors));
    if (versions === undefined) return;
    const offsetInBlock = sector % this.blockSectors;
    for (const version of versions) visit(at(version.values, offsetInBlock));
  }

  /**
   * Persists the newest version of the block that had completed by `submitSeq`, and drops it and
   * all older versions from the cache.
   */
  private flushBlock(block: number, submitSeq: number): void {
    const versions = this.versions.get(block);
    if (versions === undefined) return;
    let flushedCount = versions.length;
    while (flushedCount > 0 && at(versions, flushedCount - 1).completedSeq > submitSeq)
      flushedCount -= 1;
    if (flushedCount === 0) return;
    this.persist(block, at(versions, flushedCount - 1).values);
    if (flushedCount === versions.length) this.versions.delete(block);
    else this.versions.set(block, versions.slice(flushedCount));
  }
}
