import { ERRNO } from '../../base/errno.ts';
import { STATES_PER_SECTOR } from '../format/layout.ts';
import { RegionBits } from './bitset.ts';
import type { DirtyMap } from './store.ts';
import { MARK, type RegionMarks } from './dirty-state.ts';
import type { Mirror } from '../state.ts';
import { TURNS, type Chore } from './idle-timer.ts';

/** The region log, for its cleaner. */
interface CleanedLog {
  readonly store: DirtyMap | null;
  readonly marks: RegionMarks;
  readonly isOnLegs: boolean;
  /** Regions that would be in doubt after a crash now. */
  readonly dirty: number;
  beginClean(region: number): void;
  /** Blocks are written, with lack bits that are gone cleared. */
  clear(blocks: RegionBits, done: (errno: number) => void): void;
}

/** While clients write there is a new superblock every so many turns: 10 s. */
const RENEWAL_TURNS = 2 * TURNS;

/**
 * Takes marks back, long after: regions in whose neighbourhood nothing has been written for a while.
 *
 *   save checksums -> flush the set -> choose what is quiet, flushed, not in doubt -> raise the generation, durably ->
 *   it is the cleared generation, durably -> lack bits of legs that are out -> clean
 *
 * Two superblocks, not one: a leg that missed the first still has a generation at which nothing had
 * been cleared, so it comes back by a delta (D1). Nothing a client waits for stands behind them.
 *
 * A client that never pauses would keep one superblock for hours, and a leg put back from a copy made
 * meanwhile would look like the others. So its superblock is renewed.
 */
export class Cleaner implements Chore {
  private readonly set: Mirror;
  private readonly log: CleanedLog;
  private turnsSinceRenewal = 0;
  private isWritten = false;

  constructor(set: Mirror, log: CleanedLog) {
    this.set = set;
    this.log = log;
  }

  get isDue(): boolean {
    const isFilling = this.set.legs.some((leg) => leg.state === 'resyncing');
    if (isFilling || this.log.dirty > 0 || this.lacksDue().count > 0) return true;
    return this.set.checksums?.isDue === true;
  }

  turn(): boolean {
    const isWorth = this.growIdle();
    this.turnsSinceRenewal += 1;
    if (this.isWritten && this.turnsSinceRenewal >= RENEWAL_TURNS) this.renewSuperblock();
    return isWorth || this.lacksDue().count > 0 || this.set.checksums?.isDue === true;
  }

  /** The same with a higher sequence, on every leg: one without it was put back (assemble.ts). */
  renewSuperblock(): void {
    this.turnsSinceRenewal = 0;
    this.isWritten = false;
    if (!this.log.isOnLegs || this.set.hasLost()) return;
    this.set.commits.changedQuietly({ needVersion: 0, recorded: () => undefined });
  }

  /**
   * Every dirty region is one turn closer to idle. True: there is a group where all are, and one of them
   * can be cleaned when it is flushed. Else a region that nobody can settle would be flushed for ever.
   */
  private growIdle(): boolean {
    const { marks } = this.log.marks;
    let isWorth = false;
    for (let first = 0; first < this.set.regions; first += STATES_PER_SECTOR) {
      const end = Math.min(this.set.regions, first + STATES_PER_SECTOR);
      let dirty = 0;
      let idle = 0;
      let cleanable = 0;
      for (let region = first; region < end; region += 1) {
        if ((marks[region] ?? 0) < MARK.DIRTY) continue;
        dirty += 1;
        if (this.log.marks.isFresh(region)) this.isWritten = true;
        if (this.log.marks.growsIdle(region)) idle += 1;
        if (this.isSettled(region)) cleanable += 1;
      }
      if (cleanable > 0 && idle === dirty) isWorth = true;
    }
    return isWorth;
  }

  pass(isLast: boolean, done: (errno: number) => void): void {
    const { checksums } = this.set;
    const isIdle = (region: number): boolean => isLast || this.log.marks.isIdle(region);
    if (checksums === null) this.flushAndClean(isLast, done);
    else checksums.save(isIdle, () => this.flushAndClean(isLast, done));
  }

  private flushAndClean(isLast: boolean, done: (errno: number) => void): void {
    this.set.flush((errno) => {
      if (errno !== ERRNO.OK) {
        done(errno);
        return;
      }
      this.set.checksums?.flushed();
      const chosen = this.choose(isLast);
      if (chosen.count === 0 && this.lacksDue().count === 0) {
        done(ERRNO.OK);
        return;
      }
      this.set.raiseGeneration((raised) => {
        if (raised !== ERRNO.OK) done(raised);
        else this.clearLacks(chosen, isLast, done);
      });
    });
  }

  private clearLacks(chosen: RegionBits, isLast: boolean, done: (errno: number) => void): void {
    this.log.clear(this.lacksDue(), (errno) => {
      if (errno !== ERRNO.OK) done(errno);
      else this.clean(chosen, isLast, done);
    });
  }

  private clean(chosen: RegionBits, isLast: boolean, done: (errno: number) => void): void {
    const { store } = this.log;
    const blocks = new RegionBits(store?.blocks ?? 1);
    for (let region = chosen.next(0); region >= 0; region = chosen.next(region + 1)) {
      if (!this.mayClean(region, isLast)) continue;
      this.log.beginClean(region);
      const block = store?.blockOf(region) ?? 0;
      blocks.setRange(block, block);
    }
    this.log.clear(blocks, done);
  }

  /** Whole groups only: where one region is busy its neighbours will be. */
  private choose(isLast: boolean): RegionBits {
    const chosen = new RegionBits(this.set.regions);
    const { marks } = this.log.marks;
    for (let first = 0; first < this.set.regions; first += STATES_PER_SECTOR) {
      const end = Math.min(this.set.regions, first + STATES_PER_SECTOR);
      let isQuiet = true;
      let hasDirty = false;
      for (let region = first; region < end && isQuiet; region += 1) {
        if ((marks[region] ?? 0) < MARK.DIRTY) continue;
        hasDirty = true;
        isQuiet = isLast || this.log.marks.isIdle(region);
      }
      // Of a million regions few are dirty, and clients wait.
      for (let region = first; region < end && isQuiet && hasDirty; region += 1) {
        if (this.mayClean(region, isLast)) chosen.setRange(region, region);
      }
    }
    return chosen;
  }

  /** On every active leg it holds the same, durably, and nobody is writing there. */
  private mayClean(region: number, isLast: boolean): boolean {
    const { set } = this;
    if (!isLast && !this.log.marks.isIdle(region)) return false;
    if (!this.isSettled(region) || set.checksums?.isPending(region) === true) return false;
    return !set.unflushed.test(region) && !set.covered.test(region);
  }

  /** But for a flush there is nothing that keeps the region from being clean. */
  private isSettled(region: number): boolean {
    const { set } = this;
    const mark = this.log.marks.marks[region];
    if (mark !== MARK.DIRTY && mark !== MARK.MARKED) return false;
    if (set.resync.isLost(region)) return false;
    return !set.pending.isDirty(region) && !set.doubt.test(region);
  }

  private lacksDue(): RegionBits {
    const due = new RegionBits(this.log.store?.blocks ?? 1);
    this.log.store?.lackBlocksDue(due);
    return due;
  }
}
