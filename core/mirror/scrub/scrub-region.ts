import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors, sectorsFloor } from '../../base/units.ts';
import type { Completion } from '../../block/loop.ts';
import { RangeClaim, type RangeOwner } from '../../block/range-lock.ts';
import { isEqual } from '../resync/compare-bytes.ts';
import type { RecordWaiter } from '../superblock/update-queue.ts';
import type { Leg } from '../legs/leg.ts';
import { LegComparison, type LegComparisonOwner } from '../resync/compare.ts';
import { Repair, type RepairOwner } from './repair.ts';
import type { Judge, SettleWaiter, MarkWaiter, Mirror } from '../state.ts';
import { majorityOf, type Mismatch, type ScrubFindings } from './scrub-report.ts';
import { BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import { ZeroMap, type ZeroMapOwner } from '../resync/zero-map.ts';

/** `unsettled`: the region is in doubt and cannot be settled, so there is nothing to compare. */
export type CheckOutcome = 'checked' | 'unsettled' | 'left';

/** What to do about a difference; a leg: what it holds is right. */
export type RepairBy = 'none' | 'majority' | Leg;

/** The scrub that has regions checked. */
interface CheckOwner {
  readonly repair: RepairBy;
  readonly findings: ScrubFindings;
  /** The legs that have a vote, by their numbers. */
  readonly voters: readonly number[];
  /** The set ends: regions under way end as soon as they can. */
  readonly isQuitting: boolean;
  mismatch(found: Mismatch, findings: ScrubFindings): void;
  regionChecked(region: ScrubRegion, outcome: CheckOutcome): void;
}

interface Run {
  readonly leg: Leg;
  readonly sector: number;
  readonly sectors: number;
}

/**
 * Compares one region on all members.
 *
 *   settled first, if it is in doubt -> claim, shared: no write is under way -> what all members show as holes
 *   is equal unread -> each piece is read from every member -> all the same: next piece
 *   -> one cannot read it, or they differ and a repair is wanted: the claim is let go and taken again,
 *      exclusive, and the piece is read again; what differs is decided (majority, or one leg's word) and
 *      written with FUA; a leg that cannot read gets what the others agree on
 *
 * Under a claim members are equal, to the byte, or one of them is wrong. Where the others differ and nobody
 * decides, a leg that cannot read is left as it is: copying one of them would make it a majority.
 */
export class ScrubRegion
  implements
    RangeOwner,
    LegComparisonOwner,
    RepairOwner,
    SettleWaiter,
    RecordWaiter,
    MarkWaiter,
    ZeroMapOwner,
    Completion
{
  region = 0;
  isBusy = false;
  needVersion = 0;
  private readonly set: Mirror;
  private readonly scrub: CheckOwner;
  private readonly claim = new RangeClaim();
  private readonly reads: LegComparison;
  private readonly mend: Repair;
  private readonly zeroes: ZeroMap;
  /** Null: the mirror keeps no checksums. */
  private readonly judge: Judge | null;
  /** Of the scrub that has started it: by its end there may be another. */
  private findings: ScrubFindings;
  private repair: RepairBy = 'none';
  private pieceBytes = 0;
  /** Longest piece to read: it shrinks around sectors that some leg cannot read. */
  private longest = Infinity;
  private sector = 0;
  private isEntered = false;
  private found: Mismatch[] = [];
  /** What is still to be written of the piece, by whose bytes (a place in `reads`) are the truth of it. */
  private readonly plans = new Map<number, Run[]>();
  private failedLegs = 0;
  private outcome: CheckOutcome = 'checked';

  constructor(set: Mirror, scrub: CheckOwner) {
    this.set = set;
    this.scrub = scrub;
    this.findings = scrub.findings;
    this.reads = new LegComparison(set, this);
    this.mend = new Repair(set, this);
    this.zeroes = new ZeroMap(this, set.blockSectors);
    this.judge = set.checksums?.makeJudge() ?? null;
    this.claim.owner = this;
  }

  get firstRegion(): number {
    return this.region;
  }

  get lastRegion(): number {
    return this.region;
  }

  start(region: number): void {
    assert(!this.isBusy, 'a region is being scrubbed already');
    this.isBusy = true;
    this.region = region;
    this.findings = this.scrub.findings;
    this.repair = this.scrub.repair;
    this.sector = region * this.set.regionSectors;
    this.longest = Infinity;
    this.acquire(false);
  }

  drop(): void {
    this.reads.drop();
  }

  private acquire(exclusive: boolean): void {
    this.claim.start = this.region * this.set.regionSectors;
    this.claim.end = this.claim.start + this.set.sectorsOfRegion(this.region);
    this.claim.exclusive = exclusive;
    if (this.set.lock.acquire(this.claim)) this.rangeGranted();
  }

  rangeGranted(): void {
    if (this.set.doubt.test(this.region)) {
      this.letGo();
      this.set.resync.settle(this);
    } else if (this.claim.exclusive) this.prepareRepair();
    else if (!this.zeroes.ask(this.comparable(), this.sector, this.claim.end - this.sector)) {
      this.readPiece();
    }
  }

  zeroesAnswered(): void {
    this.readPiece();
  }

  private comparable(): readonly Leg[] {
    return this.set.legs.filter(
      (leg) => leg.state === 'in-sync' && !leg.outOfSync.test(this.region),
    );
  }

  settled(errno: number): void {
    if (errno === 0) this.acquire(this.claim.exclusive);
    else this.end('unsettled');
  }

  /**
   * A repair is a write: the set and the region are dirty, durably, while one is under way, so that legs
   * that are out lack the region after a crash too.
   */
  private prepareRepair(): void {
    this.isEntered = true;
    this.set.pending.enter(this.region, this.region);
    this.repairWhenMarked();
  }

  private repairWhenMarked(): void {
    const { set, region } = this;
    if (!set.isDirtyDurably()) set.commits.wait(this);
    else if (set.dirtyLog.marks.mayWrite(region, region)) this.readPiece();
    else set.dirtyLog.mark(this);
  }

  recorded(errno: number): void {
    if (errno === 0) this.repairWhenMarked();
    else this.end('left');
  }

  marked(errno: number): void {
    this.recorded(errno);
  }

  private readPiece(): void {
    const { set } = this;
    if (this.scrub.isQuitting) {
      this.end('left');
      return;
    }
    const legs = this.comparable();
    if (legs.length < 2) {
      this.findings.addOutOfSync(this.claim.end - this.sector);
      this.end('left');
      return;
    }
    if (!this.claim.exclusive) this.skipHoles(legs);
    const rest = this.claim.end - this.sector;
    if (rest === 0) {
      this.end('checked');
      return;
    }
    this.pieceBytes = set.resync.pieceBytes(true);
    const sectors = Math.min(sectorsFloor(this.pieceBytes), this.longest, rest);
    set.throttle.spend(bytesOfSectors(sectors));
    if (this.mend.takeLate()) this.reads.drop();
    this.reads.start(legs, this.sector, sectors, this.pieceBytes);
  }

  /** Answers of servers are of this claim: under the next one all is read. */
  private skipHoles(legs: readonly Leg[]): void {
    const sectors = this.zeroes.zeroesOnAll(legs, this.sector, this.claim.end - this.sector);
    this.sector += sectors;
    this.findings.checkedSectors += sectors;
    this.findings.holeSectors += sectors;
  }

  legsRead(): void {
    if (this.set.doubt.test(this.region)) {
      // Since they were asked: they may differ, and none is wrong.
      this.rangeGranted();
      return;
    }
    if (this.reads.isOutdated) {
      this.readPiece();
      return;
    }
    const { isWhole, areEqual } = this.reads;
    if (isWhole && areEqual) {
      this.learn();
      return;
    }
    if (this.reads.areAway) {
      this.end('unsettled');
      return;
    }
    if (!this.claim.exclusive && (!isWhole || this.repair !== 'none')) {
      // Something may have to be written: alone, and after another look.
      this.letGo();
      this.acquire(true);
      return;
    }
    if (!isWhole && this.reads.sectors > this.set.blockSectors) {
      // Down to the very block: the rest of the piece is compared like any other.
      this.longest = this.set.halfOf(this.reads.sectors);
      this.readPiece();
      return;
    }
    this.noteUnreadable();
    this.found = areEqual ? [] : mismatchesOf(this.reads, this.set.blockSectors);
    if (areEqual || this.judge === null) this.decide();
    else this.judge.start(this.reads, () => this.judged());
  }

  /** Who is right, block by block, as far as there are checksums. */
  private judged(): void {
    const { judge, reads } = this;
    if (this.isOvertaken() || judge === null) return;
    this.found = this.found.flatMap((part) => cutByBlocks(part, judge, reads.legs));
    this.decide();
  }

  /** Legs that are equal may have no checksums there yet. */
  private learn(): void {
    const { judge, reads, set } = this;
    if (judge === null) {
      this.pieceDone();
      return;
    }
    judge.start(reads, () => {
      if (this.isOvertaken()) return;
      set.checksums?.learn(judge, reads);
      this.pieceDone();
    });
  }

  /** While sums were read the legs have become other than they were: they are compared again. */
  private isOvertaken(): boolean {
    const isInDoubt = this.set.doubt.test(this.region);
    if (isInDoubt) this.rangeGranted();
    else if (this.reads.isOutdated) this.readPiece();
    else return false;
    return true;
  }

  private decide(): void {
    this.failedLegs = 0;
    this.plan();
    this.nextPlan();
  }

  private noteUnreadable(): void {
    const { legs, errors, sector, sectors } = this.reads;
    for (const [place, leg] of legs.entries()) {
      const errno = errors[place] ?? ERRNO.OK;
      if (errno === ERRNO.OK || !leg.isActive) continue;
      this.findings.addUnreadable({ sector, sectors, leg: leg.slot });
      // A leg that has become shorter or is gone leaves; what others cannot read is written anew below.
      if (errno === ERRNO.ENXIO || errno === ERRNO.ENOTCONN)
        this.set.legErrors.noteReadError(leg, sector, sectors, errno);
      else leg.noteError('read', errno);
    }
    if (legs.some((_, place) => errors[place] === ERRNO.OK)) {
      this.set.legErrors.noteAnswered(sector, sectors);
    }
  }

  /** What is to be written where, by the leg whose bytes are right; nothing where nobody can say. */
  private plan(): void {
    const { legs, errors, sector, sectors } = this.reads;
    this.plans.clear();
    const first = errors.indexOf(ERRNO.OK);
    if (first < 0 || first >= legs.length) {
      this.findings.isPartial = true;
      return;
    }
    const unreadable = legs.filter((_, place) => errors[place] !== ERRNO.OK);
    let at = sector;
    for (const [i, part] of this.found.entries()) {
      this.addRun(first, at, part.sector - at, unreadable);
      at = part.sector + part.sectors;
      const truth = this.truthOf(part);
      if (truth === null) continue;
      if (truth !== part.right) this.set.checksums?.forget(part.sector, part.sectors);
      const wrong = legs.filter(({ slot }) =>
        part.groups.some((group) => group.includes(slot) && !group.includes(truth)),
      );
      if (truth === part.right) {
        for (const leg of wrong) leg.healedBlocks += Math.ceil(part.sectors / BLOCK_SECTORS);
      }
      const place = legs.findIndex(({ slot }) => slot === truth);
      this.addRun(place, part.sector, part.sectors, [...wrong, ...unreadable]);
      this.found[i] = { ...part, repaired: true };
    }
    this.addRun(first, at, sector + sectors - at, unreadable);
  }

  /** The leg whose bytes are right; null: nobody can say, and nobody guesses. */
  private truthOf(part: Mismatch): number | null {
    const { repair } = this;
    if (repair === 'none') return null;
    if (repair === 'majority') return part.right ?? majorityOf(part, this.scrub.voters);
    const { legs, errors } = this.reads;
    return errors[legs.indexOf(repair)] === ERRNO.OK ? repair.slot : null;
  }

  private addRun(place: number, sector: number, sectors: number, legs: readonly Leg[]): void {
    if (sectors === 0 || legs.length === 0) return;
    const runs = this.plans.get(place) ?? [];
    for (const leg of legs) runs.push({ leg, sector, sectors });
    this.plans.set(place, runs);
  }

  private nextPlan(): void {
    const [plan] = this.plans;
    if (plan === undefined) {
      for (const part of this.found) this.scrub.mismatch(part, this.findings);
      this.found = [];
      this.pieceDone();
      return;
    }
    const [place, runs] = plan;
    this.plans.delete(place);
    this.mend.begin(this.reads.bytesOf(place), this.reads.sector);
    for (const { leg, sector, sectors } of runs) {
      if (leg.isActive) this.mend.add(leg, sector - this.reads.sector, sectors);
    }
    this.spoilOthers();
    if (!this.mend.start()) this.mended();
  }

  mendFailed(leg: Leg, errno: number): void {
    this.failedLegs += 1;
    const { region } = this;
    const regions = { first: region, last: region };
    const fault = { kind: 'resync', errno, isSync: true, regions } as const;
    if (leg.isActive) this.set.legErrors.failWriter(leg, fault);
  }

  mended(): void {
    const { set, region } = this;
    set.noteUnflushed(region, region);
    this.spoilOthers();
    set.resync.kick();
    if (this.failedLegs > 0) this.found = this.found.map((part) => ({ ...part, repaired: false }));
    this.nextPlan();
  }

  /** Legs that are being filled, or are out, may hold what is being written over: they lack it now. */
  private spoilOthers(): void {
    for (const leg of this.set.legs) {
      if (leg.state !== 'in-sync') leg.outOfSync.setRange(this.region, this.region);
    }
  }

  private pieceDone(): void {
    this.sector += this.reads.sectors;
    this.longest = this.reads.sectors * 2;
    this.findings.checkedSectors += this.reads.sectors;
    if (this.sector < this.claim.end) this.readPiece();
    else this.end('checked');
  }

  private letGo(): void {
    if (this.isEntered) this.set.pending.leave(this.region, this.region);
    this.isEntered = false;
    if (this.claim.held) this.set.lock.release(this.claim);
  }

  private end(outcome: CheckOutcome): void {
    this.outcome = outcome;
    this.letGo();
    this.set.loop.defer(this);
  }

  complete(): void {
    this.isBusy = false;
    this.scrub.regionChecked(this, this.outcome);
  }
}

/** The same difference, in parts where the same leg is right. */
function cutByBlocks(part: Mismatch, judge: Judge, legs: readonly Leg[]): Mismatch[] {
  const parts: Mismatch[] = [];
  const end = part.sector + part.sectors;
  for (let sector = part.sector; sector < end;) {
    const block = Math.floor(sector / BLOCK_SECTORS);
    const sectors = Math.min(end, (block + 1) * BLOCK_SECTORS) - sector;
    const right = legs[judge.rightAt(block)]?.slot;
    const last = parts.at(-1);
    if (last !== undefined && last.right === right) {
      parts[parts.length - 1] = { ...last, sectors: last.sectors + sectors };
    } else {
      parts.push({ ...part, sector, sectors, ...(right !== undefined && { right }) });
    }
    sector += sectors;
  }
  return parts;
}

/** Block by block which legs agree; neighbours with the same answer are one range. */
function mismatchesOf(reads: LegComparison, blockSectors: number): Mismatch[] {
  const found: Mismatch[] = [];
  let last = '';
  for (let at = 0; at < reads.sectors; at += blockSectors) {
    const groups = groupsOf(reads, bytesOfSectors(at), bytesOfSectors(at + blockSectors));
    if (groups.length < 2) {
      last = '';
      continue;
    }
    const key = JSON.stringify(groups);
    const before = found.at(-1);
    if (key === last && before !== undefined) {
      found[found.length - 1] = { ...before, sectors: before.sectors + blockSectors };
    } else {
      found.push({ sector: reads.sector + at, sectors: blockSectors, groups, repaired: false });
    }
    last = key;
  }
  return found;
}

function groupsOf(reads: LegComparison, from: number, end: number): number[][] {
  const groups: { readonly place: number; readonly legs: number[] }[] = [];
  for (const [place, leg] of reads.legs.entries()) {
    if (reads.errors[place] !== ERRNO.OK) continue;
    const bytes = reads.bytesOf(place);
    const same = groups.find((group) => isEqual(reads.bytesOf(group.place), bytes, from, end));
    if (same === undefined) groups.push({ place, legs: [leg.slot] });
    else same.legs.push(leg.slot);
  }
  return groups.map(({ legs }) => legs).sort((a, b) => b.length - a.length);
}
