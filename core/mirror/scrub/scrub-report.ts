/*
 * The options, findings and checkpoint of a scrub, which compares the legs of a RAID 1 mirror to
 * find corruption.
 *
 * Legs are identified by slot, which is a leg's permanent number. A voter is a leg that counts in a
 * repair by majority, because its data is not merely a resync copy of another leg.
 */

import type { ScrubMismatch, UnreadableRange } from '../../base/status.ts';

/**
 * What a scrub repairs without a specified leg:
 *
 * - `none`: nothing, as in a dry run.
 * - `checksums`: unreadable blocks, and the mismatches that a checksum decides. This is the default.
 * - `majority`: also the other mismatches, by a majority of the voters.
 */
export type ScrubMode = 'none' | 'checksums' | 'majority';

/** How a scrub repairs a mismatch: by its mode, or from the leg in slot `fromLeg`. */
export type ScrubRepair =
  | ScrubMode
  | {
      readonly fromLeg: number;
      /** Copy from that leg also where no leg matches the checksum. */
      readonly acceptsBadBlocks?: boolean;
    };

/** The maximum length of each list of ranges. Further ranges are only counted. */
const MAX_LISTED_RANGES = 1000;

/**
 * What a scrub has found so far. The counts are in sectors of the mirror, except that
 * `unreadableSectors` counts a sector once for each leg that could not read it.
 */
export class ScrubFindings {
  /**
   * The sectors processed so far, including `holeSectors` and `outOfSyncSectors`, which were not
   * read.
   */
  checkedSectors = 0;
  holeSectors = 0;
  outOfSyncSectors = 0;
  /**
   * True if some range got no verdict, because it could not be compared at all, or could not be marked as
   * dirty for a repair. Mismatches of earlier scrubs may remain there.
   */
  isInconclusive = false;
  /** True if a range was left out on some leg. An unreadable block is a finding, and does not count. */
  hasOmittedData = false;
  /** True if a range was read on one leg only. */
  hasUncomparedData = false;
  mismatchedSectors = 0;
  repairedSectors = 0;
  unreadableSectors = 0;
  rewrittenSectors = 0;
  /** The number of `scrub-mismatch` events so far. */
  mismatchEvents = 0;
  /** The slots of the legs for which `leg-repaired` has been emitted. */
  readonly repairedLegs = new Set<number>();
  readonly mismatches: ScrubMismatch[] = [];
  readonly unreadable: UnreadableRange[] = [];
  /** The number of mismatched ranges, including those that did not fit into `mismatches`. */
  ranges = 0;

  /** The number of mismatched sectors that were not repaired. */
  get differingSectors(): number {
    return this.mismatchedSectors - this.repairedSectors;
  }

  addMismatch(mismatch: ScrubMismatch): void {
    this.mismatchedSectors += mismatch.sectors;
    if (mismatch.repaired) this.repairedSectors += mismatch.sectors;
    const last = this.mismatches.at(-1);
    if (last !== undefined && canMerge(last, mismatch)) {
      this.mismatches[this.mismatches.length - 1] = {
        ...last,
        sectors: last.sectors + mismatch.sectors,
      };
      return;
    }
    this.ranges += 1;
    if (this.mismatches.length < MAX_LISTED_RANGES) this.mismatches.push(mismatch);
  }

  /** Drops the ranges without a correct copy from the list, because they have been overwritten. The counts stay. */
  forgetLostRanges(): void {
    const others = this.mismatches.filter(({ noCorrectCopy }) => noCorrectCopy !== true);
    this.mismatches.splice(0, Infinity, ...others);
  }

  addUnreadable(range: UnreadableRange): void {
    this.unreadableSectors += range.sectors;
    if (this.unreadable.length < MAX_LISTED_RANGES) this.unreadable.push(range);
  }

  /**
   * Counts sectors that were skipped because fewer than two legs have a current copy, which makes the
   * scrub incomplete and inconclusive. The sectors also count as checked. The resync, not the scrub,
   * repairs them.
   */
  addOutOfSync(sectors: number): void {
    this.checkedSectors += sectors;
    this.outOfSyncSectors += sectors;
    this.hasOmittedData = true;
    this.isInconclusive = true;
  }

  /**
   * Restores the counts from a checkpoint. A checkpoint does not include the lists of ranges,
   * `outOfSyncSectors`, `isInconclusive`, `hasOmittedData` or `hasUncomparedData`, so those keep their initial values.
   */
  restore(checkpoint: ScrubCheckpoint, checkedSectors: number): void {
    this.checkedSectors = checkedSectors;
    this.holeSectors = checkpoint.holeSectors;
    this.mismatchedSectors = checkpoint.mismatchedSectors;
    this.repairedSectors = checkpoint.repairedSectors;
    this.unreadableSectors = checkpoint.unreadableSectors;
    this.ranges = checkpoint.ranges;
  }
}

/** Returns a sorted copy of a list of findings, because regions are scrubbed in parallel and finish in any order. */
export function sortBySector<T extends { readonly sector: number }>(ranges: readonly T[]): T[] {
  return [...ranges].sort((a, b) => a.sector - b.sector);
}

/**
 * Returns true if `next` starts where `last` ends, and both have the same groups of legs, correct
 * leg and repair result.
 */
export function canMerge(last: ScrubMismatch, next: ScrubMismatch): boolean {
  return (
    last.sector + last.sectors === next.sector &&
    last.repaired === next.repaired &&
    last.isConflict === next.isConflict &&
    last.right === next.right &&
    last.noCorrectCopy === next.noCorrectCopy &&
    JSON.stringify(last.groups) === JSON.stringify(next.groups)
  );
}

/**
 * The progress and the counts of the latest scrub, as stored in the superblock so that the scrub
 * can continue after a restart.
 */
export interface ScrubCheckpoint {
  /** A scrub that is recorded as `running` continues when the mirror starts. */
  readonly state: 'stopped' | 'done' | 'running';
  /**
   * The repair mode. A source leg is identified by its slot, which stays the same across restarts.
   */
  readonly repair: ScrubMode | { readonly fromSlot: number };
  /** The region at which to continue. All earlier regions have been processed. */
  readonly region: number;
  /** This and the next four fields are the counts of `ScrubFindings`. */
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  readonly holeSectors: number;
  readonly ranges: number;
  /** The end time of the last complete scrub in milliseconds since 1970, or 0 if there was none. */
  readonly doneAtMs: number;
  /**
   * The number of sectors that earlier scrubs left mismatched. Until the current scrub is complete,
   * the status reports at least this many sectors as differing.
   */
  readonly differedBefore: number;
}
