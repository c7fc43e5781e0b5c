// Lets the mirror skip a client's zeros where it has just written zeros itself. mkfs zeroes a journal of up to
// 2 GiB in small requests, which the disks would otherwise have to write twice.

import { getItem } from '../../base/assert.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';

const MAX_REGIONS = 256;

/** The most recently zeroed regions that have received nothing but zeros. */
export class BlankRegions {
  private readonly regions = new Set<number>();

  /** Adds a region that was wholly unzeroed until now. */
  add(region: number): void {
    if (this.regions.size === MAX_REGIONS) this.regions.clear();
    this.regions.add(region);
  }

  /**
   * Notes that `bio` is written to the regions `first` to `last` (inclusive). Returns true if the legs
   * already hold its content.
   */
  onWrite(bio: Bio, first: number, last: number): boolean {
    if (this.regions.size === 0) return false;
    let isBlank = true;
    for (let region = first; region <= last; region += 1) isBlank &&= this.regions.has(region);
    if (isBlank && hasOnlyZeros(bio)) return true;
    for (let region = first; region <= last; region += 1) this.regions.delete(region);
    return false;
  }
}

function hasOnlyZeros({ op, vecs, vecCount }: Bio): boolean {
  if (op !== REQ_OP.WRITE) return op === REQ_OP.WRITE_ZEROES;
  for (let i = 0; i < vecCount; i += 1) {
    const { page, offset, length } = getItem(vecs, i);
    for (let at = offset; at < offset + length; at += 1) if (page[at] !== 0) return false;
  }
  return true;
}
