// Chooses how the resync copies one region. region-copy.ts carries the plan out.

import { assert } from '../../base/assert.ts';

export type CopyMethod =
  /** The region was never written, so the targets are zeroed and nothing is read. */
  | 'zero'
  /** Some legs have missed or lost writes. They receive the data of a leg with a current copy. */
  | 'copy'
  /**
   * The region is inconsistent after an unclean stop. The in-sync legs are then almost always
   * identical, so they are compared, and only the blocks that differ are written.
   */
  | 'compare'
  /**
   * The region is inconsistent after a failed write or flush. The data of any in-sync leg is written
   * even to legs that return the same data, because what they return may not be durable.
   */
  | 'rewrite'
  /**
   * Replaces `rewrite` if the mirror has checksums. A comparison comes first, so that a block that
   * matches its checksum wins over the block of an arbitrary source.
   */
  | 'compare-and-rewrite';

/** What is known about the region when the copy gets its range lock. */
interface RegionFacts {
  readonly isInconsistent: boolean;
  /** True if acknowledged writes may not be durable, because a flush failed on all in-sync legs. */
  readonly hasLostWrites: boolean;
  readonly isNeverWritten: boolean;
  /** True if no write or flush has failed in the region, so that equal data needs no write. */
  readonly canCompare: boolean;
  readonly hasChecksums: boolean;
}

/** The decisions that hold for a whole copy, even if the region's state changes meanwhile. */
export class CopyPlan {
  readonly method: CopyMethod;
  readonly hasLostWrites: boolean;

  constructor(facts: RegionFacts) {
    assert(!facts.canCompare || !facts.hasLostWrites, 'D8: lost writes must be rewritten');
    this.method = chooseMethod(facts);
    this.hasLostWrites = facts.hasLostWrites;
  }

  get isInconsistent(): boolean {
    return this.method !== 'zero' && this.method !== 'copy';
  }

  get comparesLegs(): boolean {
    return this.method === 'compare' || this.method === 'compare-and-rewrite';
  }

  /**
   * True if the disks of the in-sync legs may hold different versions of the region. The checksums
   * may then describe any of those versions, and the copy writes with FUA.
   */
  get mayDifferOnDisk(): boolean {
    return this.isInconsistent || this.hasLostWrites;
  }
}

function chooseMethod(facts: RegionFacts): CopyMethod {
  if (!facts.isInconsistent) return facts.isNeverWritten ? 'zero' : 'copy';
  if (facts.canCompare) return 'compare';
  return facts.hasChecksums ? 'compare-and-rewrite' : 'rewrite';
}
