/*
 * The zero map in memory. It preserves chunks of zeros without a slot, by recording for each chunk
 * its _zero era_: the snapshots up to that era read zeros, unless they have an exception.
 *
 * One number per chunk is enough. Suppose that a chunk holds zeros in snapshot 1, data in snapshot 2
 * and zeros again in snapshot 3. The zero era rises from 1 to 3, and the exception of snapshot 2
 * takes priority.
 *
 * The same entry records the chunks whose past was lost with a damaged table sector. The snapshots up
 * to that era then get EIO instead of zeros. Such a mark needs no slot, so it also fits a full store.
 *
 * Memory is allocated in pages, and only for the parts of the origin that have an entry.
 */

import { BLOCK_SECTORS, ERAS_PER_SECTOR, MAX_ERA } from './layout.ts';

/** A page corresponds to one block of the stored map. */
export const ZERO_PAGE_CHUNKS = ERAS_PER_SECTOR * BLOCK_SECTORS;
/** The highest bit of an entry, which says that the zeros are older than every checkpoint. */
const UNCHANGED = 1 << 31;
/** The bit which says that the content up to the zero era is unknown instead of zeros. */
const LOST = 1 << 30;

/** Records up to which era each chunk reads as zeros. */
export class ZeroMap {
  private readonly pages: (Int32Array | null)[];

  constructor(chunks: number) {
    this.pages = new Array<null>(Math.ceil(chunks / ZERO_PAGE_CHUNKS)).fill(null);
  }

  get lastEra(): number {
    return this.pages.reduce((era, page) => Math.max(era, findLastEra(page)), 0);
  }

  /** Returns the chunk's zero era, or 0 if it has none. */
  getEra(chunk: number): number {
    return this.getEntry(chunk) & MAX_ERA;
  }

  /** Returns true if the chunk was not written between any two checkpoints up to its zero era. */
  isUnchanged(chunk: number): boolean {
    return (this.getEntry(chunk) & UNCHANGED) !== 0;
  }

  set(chunk: number, era: number, isUnchanged: boolean): void {
    this.setEntry(chunk, isUnchanged ? era | UNCHANGED : era);
  }

  /** Returns true if the snapshots up to the zero era that have no exception cannot read the chunk. */
  isLost(chunk: number): boolean {
    return (this.getEntry(chunk) & LOST) !== 0;
  }

  setLost(chunk: number, era: number): void {
    this.setEntry(chunk, era | LOST);
  }

  /** Returns false if no chunk on the same page as `chunk` has an entry. */
  hasPage(chunk: number): boolean {
    return (this.pages[Math.floor(chunk / ZERO_PAGE_CHUNKS)] ?? null) !== null;
  }

  /** Returns the 32 bits that are stored for the chunk. */
  getEntry(chunk: number): number {
    return this.pages[Math.floor(chunk / ZERO_PAGE_CHUNKS)]?.[chunk % ZERO_PAGE_CHUNKS] ?? 0;
  }

  setEntry(chunk: number, entry: number): void {
    if (entry === this.getEntry(chunk)) return;
    const index = Math.floor(chunk / ZERO_PAGE_CHUNKS);
    (this.pages[index] ??= new Int32Array(ZERO_PAGE_CHUNKS))[chunk % ZERO_PAGE_CHUNKS] = entry;
  }

  /** Takes over the entries of the map of a smaller origin, which must not change any more. */
  adopt({ pages }: ZeroMap): void {
    pages.forEach((page, index) => (this.pages[index] = page));
  }

  /** Frees the memory of the pages whose zero eras are all below `era`. */
  forgetBefore(era: number): void {
    const { pages } = this;
    pages.forEach((page, index) => {
      if (page?.every((entry) => (entry & MAX_ERA) < era) === true) pages[index] = null;
    });
  }
}

function findLastEra(page: Int32Array | null): number {
  return page?.reduce((era, entry) => Math.max(era, entry & MAX_ERA), 0) ?? 0;
}
