import type { ScrubFailure } from '../../base/reasons.ts';

/** How a mismatch is settled: not at all, by the majority of the legs that have a vote, or by one leg's word. */
export type ScrubRepair =
  | 'none'
  | 'majority'
  | {
      readonly fromLeg: number;
      /** Copy from that leg even where the checksums show that another leg is correct. */
      readonly overridesChecksums?: boolean;
    };

/** Sectors first..first+count-1 of the device, where legs differ from each other. */
export interface Mismatch {
  readonly sector: number;
  readonly sectors: number;
  /** Legs by what they hold: those of one list agree. The largest list first. */
  readonly groups: readonly (readonly number[])[];
  /** The leg whose bytes agree with the checksums; left out: nobody knows. */
  readonly right?: number;
  /** The repair replaced the copy that matched the checksums, because the administrator forced another source. */
  readonly overridden?: true;
  /** Written over with what the repair said is right. */
  readonly repaired: boolean;
}

/** Sectors in which a leg could not be read; they are rewritten from another leg. */
export interface UnreadableRange {
  readonly sector: number;
  readonly sectors: number;
  readonly leg: number;
}

/** Positions kept; what is beyond them is counted only. */
const MAX_LISTED_RANGES = 1000;

/** What a scrub has found so far: counts are of sectors of the device, not of legs. */
export class ScrubFindings {
  /** Compared, holes on all legs, or out of sync. */
  checkedSectors = 0;
  holeSectors = 0;
  outOfSyncSectors = 0;
  /** Some of them could be compared on no two legs. */
  isPartial = false;
  mismatchedSectors = 0;
  repairedSectors = 0;
  unreadableSectors = 0;
  readonly mismatches: Mismatch[] = [];
  readonly unreadable: UnreadableRange[] = [];
  /** Ranges found, also those beyond the kept ones. */
  ranges = 0;

  /** Sectors that differ still. */
  get differingSectors(): number {
    return this.mismatchedSectors - this.repairedSectors;
  }

  addMismatch(mismatch: Mismatch): void {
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

  addUnreadable(range: UnreadableRange): void {
    this.unreadableSectors += range.sectors;
    if (this.unreadable.length < MAX_LISTED_RANGES) this.unreadable.push(range);
  }

  /** One leg is left that can be read: recovery writes it over the others. */
  addOutOfSync(sectors: number): void {
    this.checkedSectors += sectors;
    this.outOfSyncSectors += sectors;
    this.isPartial = true;
  }

  /** Of an earlier run: the counts; the positions were told by events. */
  restore(checkpoint: ScrubCheckpoint, checkedSectors: number): void {
    this.checkedSectors = checkedSectors;
    this.holeSectors = checkpoint.holeSectors;
    this.mismatchedSectors = checkpoint.mismatchedSectors;
    this.repairedSectors = checkpoint.repairedSectors;
    this.unreadableSectors = checkpoint.unreadableSectors;
    this.ranges = checkpoint.ranges;
  }

  /** Regions end in any order. */
  sort(): void {
    this.mismatches.sort((a, b) => a.sector - b.sector);
    this.unreadable.sort((a, b) => a.sector - b.sector);
  }
}

function canMerge(last: Mismatch, next: Mismatch): boolean {
  return (
    last.sector + last.sectors === next.sector &&
    last.repaired === next.repaired &&
    last.right === next.right &&
    last.overridden === next.overridden &&
    JSON.stringify(last.groups) === JSON.stringify(next.groups)
  );
}

/** What the last scrub has found, and where it has come to, as it is remembered over a restart. Plain data. */
export interface ScrubCheckpoint {
  readonly isDone: boolean;
  /** Slot of the leg that repairs, which outlives the leg's number. */
  readonly repair: 'none' | 'majority' | { readonly fromSlot: number };
  /** All regions before it have been checked. */
  readonly region: number;
  /** Counts, without the positions. */
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  readonly holeSectors: number;
  readonly ranges: number;
  /** When the last one was done, milliseconds since 1970; 0: none was. */
  readonly doneAtMs: number;
  /** Sectors that differed still when the one before was done. */
  readonly differedBefore: number;
}

export type ScrubState = 'running' | 'stopped' | 'done' | 'failed';

/** For `status`. Plain data. */
export interface ScrubStatus {
  readonly state: ScrubState;
  /** Why it `failed`. */
  readonly reason: ScrubFailure | null;
  readonly repair: 'none' | 'majority' | 'from-leg';
  readonly fromLeg: number | null;
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /** When the last whole scrub ended, milliseconds since 1970; null: none has. */
  readonly atMs: number | null;
  /** In these legs differ, for all anybody knows: found, and not repaired. */
  readonly mismatchedBytes: number;
  /** Legs that count in a repair by the majority. */
  readonly voters: readonly number[];
  /** Of what is done: not read, for they are holes on all legs. */
  readonly holeSectors: number;
  /** Of what is done: not compared, for only one leg has it. */
  readonly outOfSyncSectors: number;
  readonly mismatchedSectors: number;
  readonly repairedSectors: number;
  readonly unreadableSectors: number;
  /** Sector ranges that differ: all that were found, and the first of them. */
  readonly mismatchedRanges: number;
  readonly mismatches: readonly Mismatch[];
  readonly unreadable: readonly UnreadableRange[];
}

/**
 * A leg of the majority; null: there is none. That is more than half of the `voters` that were read, and two at
 * least: one leg's word proves nothing, nor does that of its copies.
 */
export function findMajorityLeg({ groups }: Mismatch, voters: readonly number[]): number | null {
  const votes = groups.map((legs) => legs.filter((leg) => voters.includes(leg)));
  const majority = votes.find(({ length }) => length > 1 && length * 2 > votes.flat().length);
  return majority?.[0] ?? null;
}
