import type { Prng } from '../../../core/base/prng.ts';
import { at, wordAt } from '../util/at.ts';
import type { SectorValue } from '../model/content.ts';

/** A block as somebody wrote it, not yet known to be on the platter. */
interface CachedVersion {
  readonly values: readonly SectorValue[];
  /** When the write had ended, in the medium's own count; Infinity while it goes on. */
  completedSeq: number;
}

/**
 * What a disk remembers: a platter and a volatile cache over it. A block (512 or 4096 bytes) is the
 * unit that a power cut cannot tear. The cache keeps every version since the last flush, and a power
 * cut may leave any one of them, block by block.
 */
export class Medium {
  readonly sectors: number;
  readonly blockSectors: number;
  /** On the platter. */
  readonly durable: Uint32Array;
  /** As read now, through the cache. */
  readonly visible: Uint32Array;
  private readonly versions = new Map<number, CachedVersion[]>();
  /** Blocks a failed flush has lost: still shown, never on the platter, gone when evicted. */
  private readonly lostBlocks = new Set<number>();
  /** Those of them that the daemon has had the time to put on record: no start finds them in the cache. */
  private readonly recordedLostBlocks = new Set<number>();
  private sequence = 0;
  /** Blocks that were written since somebody has asked for it (`track`). */
  private trackedBlocks: Set<number> | null = null;
  /** Changes from this sector on are counted: who reads the metadata there looks again only then. */
  watchFrom = Infinity;
  private watchedChanges = 0;
  /** Grows with every change of what is shown, on the platter, or may be left by a power cut. */
  stateVersion = 0;

  constructor(sectors: number, blockSectors: number, fill: SectorValue) {
    this.sectors = sectors;
    this.blockSectors = blockSectors;
    this.durable = new Uint32Array(sectors).fill(fill);
    this.visible = new Uint32Array(sectors).fill(fill);
  }

  /** How often something from `watchFrom` on has changed, on the platter or as it is read. */
  get metadataVersion(): number {
    return this.watchedChanges;
  }

  private countChange(end: number): void {
    if (end > this.watchFrom) this.watchedChanges += 1;
  }

  /** As it came from the factory: nothing but zeros from here on. */
  clearFrom(sector: number): void {
    this.stateVersion += 1;
    this.countChange(Infinity);
    this.durable.fill(0, sector);
    this.visible.fill(0, sector);
  }

  /** It has been shorter, and is as long as before: from here on it holds zeros. */
  discardFrom(sector: number): void {
    for (const block of [...this.versions.keys(), ...this.lostBlocks]) {
      if ((block + 1) * this.blockSectors <= sector) continue;
      this.versions.delete(block);
      this.lostBlocks.delete(block);
    }
    this.clearFrom(sector);
  }

  /** Bits rot while nobody looks: the sector has this content now. */
  corruptSector(sector: number, value: SectorValue): void {
    this.stateVersion += 1;
    this.countChange(sector + 1);
    this.durable[sector] = value;
    this.visible[sector] = value;
    this.versions.delete(Math.floor(sector / this.blockSectors));
  }

  /** An image of the platter, for a leg that is put back to an earlier day. */
  captureImage(): Uint32Array {
    return this.visible.slice();
  }

  restoreImage(image: Uint32Array): void {
    this.stateVersion += 1;
    this.countChange(Infinity);
    this.versions.clear();
    this.lostBlocks.clear();
    this.durable.set(image);
    this.visible.set(image);
  }

  /** From now on it is known which blocks are written. */
  startTracking(): void {
    this.trackedBlocks = new Set();
  }

  /** The image, with all that was written since `track` on top. */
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

  /** `values` of a whole block reach the cache. */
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
    this.stateVersion += 1;
    const first = block * this.blockSectors;
    this.countChange(first + this.blockSectors);
    for (let i = 0; i < values.length; i += 1) this.visible[first + i] = at(values, i);
  }

  private persist(block: number, values: readonly SectorValue[]): void {
    this.stateVersion += 1;
    const first = block * this.blockSectors;
    this.countChange(first + this.blockSectors);
    for (let i = 0; i < values.length; i += 1) this.durable[first + i] = at(values, i);
  }

  /** The block changes behind everybody's back, on the platter and as it is read. */
  corruptBlock(block: number, values: readonly SectorValue[]): void {
    this.versions.delete(block);
    this.lostBlocks.delete(block);
    this.persist(block, values);
    this.setVisible(block, values);
  }

  /** The write of these blocks has ended: a flush sent from now on covers it. */
  onWriteDone(first: number, last: number): void {
    this.sequence += 1;
    for (let block = first; block <= last; block += 1) {
      const versions = this.versions.get(block) ?? [];
      // The last ones: all before them have ended by an earlier call.
      for (let i = versions.length - 1; i >= 0; i -= 1) {
        const version = at(versions, i);
        if (version.completedSeq !== Infinity) break;
        version.completedSeq = this.sequence;
      }
    }
  }

  /** Puts what had ended at `submitSeq` on the platter; what came later stays in the cache. */
  flush(submitSeq: number): void {
    for (const block of this.versions.keys()) this.flushBlock(block, submitSeq);
  }

  /** FUA: whatever these blocks hold goes to the platter. */
  flushRange(first: number, last: number): void {
    for (let block = first; block <= last; block += 1) this.flushBlock(block, Infinity);
  }

  /**
   * A failed flush loses what it could not write. As with Linux's page cache nobody sees that at
   * once: the block is shown as before until it is evicted, and no later flush writes it.
   */
  loseRandomBlocks(prng: Prng): void {
    for (const block of [...this.versions.keys()]) {
      if (prng.ratio(1, 2)) continue;
      this.versions.delete(block);
      this.lostBlocks.add(block);
      this.recordedLostBlocks.delete(block);
      this.stateVersion += 1;
    }
  }

  /** A failed flush has lost something that is shown all the same. */
  get hasLostBlocks(): boolean {
    return this.lostBlocks.size > 0;
  }

  /** What failed flushes have lost is on record: the next daemon has to know it, too. */
  markLossRecorded(): void {
    for (const block of this.lostBlocks) {
      if (this.recordedLostBlocks.has(block)) continue;
      this.recordedLostBlocks.add(block);
      this.stateVersion += 1;
    }
  }

  /** What a failed flush has lost is shown as lost now. */
  evictLostBlocks(): void {
    this.stateVersion += this.lostBlocks.size;
    for (const block of this.lostBlocks) {
      const first = block * this.blockSectors;
      this.countChange(first + this.blockSectors);
      this.visible.set(this.durable.subarray(first, first + this.blockSectors), first);
    }
    this.lostBlocks.clear();
  }

  /** Somebody else has had the disk, up to this sector. */
  overwrite(value: SectorValue, end = this.sectors): void {
    this.stateVersion += 1;
    this.versions.clear();
    this.lostBlocks.clear();
    this.countChange(end);
    this.durable.fill(value, 0, end);
    this.visible.fill(value, 0, end);
  }

  /**
   * The daemon died before it could record that this leg's flush had failed, and will believe the leg
   * again. No daemon can know better, so the medium is merciful: the blocks are in the cache again.
   */
  restoreUnrecordedLoss(): void {
    for (const block of this.lostBlocks) {
      if (this.recordedLostBlocks.has(block)) continue;
      this.stateVersion += 1;
      this.lostBlocks.delete(block);
      const first = block * this.blockSectors;
      const values = [...this.visible.subarray(first, first + this.blockSectors)];
      const versions = this.versions.get(block) ?? [];
      this.versions.set(block, [{ values, completedSeq: this.sequence }, ...versions]);
    }
  }

  /** The cache is gone; of each block one version, or none, had made it. */
  powerCut(prng: Prng): void {
    this.stateVersion += 1;
    for (const [block, versions] of this.versions) {
      const survivor = prng.below(versions.length + 1);
      if (survivor > 0) this.persist(block, at(versions, survivor - 1).values);
    }
    this.countChange(Infinity);
    this.versions.clear();
    this.lostBlocks.clear();
    this.visible.set(this.durable);
  }

  /** A power cut can leave nothing else there. */
  isCertain(sector: number, value: SectorValue): boolean {
    if (this.durable[sector] !== value) return false;
    const versions = this.versions.get(Math.floor(sector / this.blockSectors));
    if (versions === undefined) return true;
    const offsetInBlock = sector % this.blockSectors;
    return versions.every((version) => version.values[offsetInBlock] === value);
  }

  /** Every value that a power cut might leave in this sector. */
  forEachPossibleValue(sector: number, visit: (value: SectorValue) => void): void {
    visit(wordAt(this.durable, sector));
    if (this.versions.size === 0) return;
    const versions = this.versions.get(Math.floor(sector / this.blockSectors));
    if (versions === undefined) return;
    const offsetInBlock = sector % this.blockSectors;
    for (const version of versions) visit(at(version.values, offsetInBlock));
  }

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
