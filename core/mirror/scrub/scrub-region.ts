import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import type { Completion } from '../../block/loop.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { isEqual } from '../resync/compare-bytes.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import type { Leg } from '../legs/leg.ts';
import { LegComparison, type LegComparisonOwner } from '../resync/compare.ts';
import { RepairWriter, type RepairWriterOwner } from './repair.ts';
import type { Arbiter, ResyncWaiter, DirtyBitWaiter, Mirror } from '../state.ts';
import { findMajorityLeg, type Mismatch, type ScrubFindings } from './scrub-report.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import { ZeroMap, type ZeroMapOwner } from '../resync/zero-map.ts';

/** `unsettled`: the region is in doubt and cannot be settled, so there is nothing to compare. */
export type ScrubOutcome = 'checked' | 'unsettled' | 'left';

/** What to do about a difference; a leg: what it holds is right. */
export type RepairSource = 'none' | 'majority' | Leg;

/** The scrub that has regions checked. */
interface RegionScrubberOwner {
  readonly repair: RepairSource;
  readonly overridesChecksums: boolean;
  readonly findings: ScrubFindings;
  /** The legs that have a vote, by their numbers. */
  readonly voters: readonly number[];
  /** The set ends: regions under way end as soon as they can. */
  readonly isShuttingDown: boolean;
  onMismatch(mismatch: Mismatch, findings: ScrubFindings): void;
  onRegionDone(scrubber: RegionScrubber, outcome: ScrubOutcome): void;
}

interface RepairExtent {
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
export class RegionScrubber
  implements
    RangeLockOwner,
    LegComparisonOwner,
    RepairWriterOwner,
    ResyncWaiter,
    CommitWaiter,
    DirtyBitWaiter,
    ZeroMapOwner,
    Completion
{
  region = 0;
  isBusy = false;
  requiredVersion = 0;
  private readonly mirror: Mirror;
  private readonly scrub: RegionScrubberOwner;
  private readonly lockRequest = new RangeLockRequest();
  private readonly comparison: LegComparison;
  private readonly repairWriter: RepairWriter;
  private readonly zeroMap: ZeroMap;
  /** Null: the mirror keeps no checksums. */
  private readonly arbiter: Arbiter | null;
  /** Of the scrub that has started it: by its end there may be another. */
  private findings: ScrubFindings;
  private repair: RepairSource = 'none';
  private overridesChecksums = false;
  private chunkBytes = 0;
  /** Longest piece to read: it shrinks around sectors that some leg cannot read. */
  private maxChunkSectors = Infinity;
  private sector = 0;
  private hasPendingWrite = false;
  private mismatches: Mismatch[] = [];
  /** What is still to be written of the piece, by whose bytes (a place in `reads`) are the truth of it. */
  private readonly repairsBySource = new Map<number, RepairExtent[]>();
  private failedLegs = 0;
  private outcome: ScrubOutcome = 'checked';

  constructor(mirror: Mirror, scrub: RegionScrubberOwner) {
    this.mirror = mirror;
    this.scrub = scrub;
    this.findings = scrub.findings;
    this.comparison = new LegComparison(mirror, this);
    this.repairWriter = new RepairWriter(mirror, this);
    this.zeroMap = new ZeroMap(this, mirror.blockSectors);
    this.arbiter = mirror.checksums?.createArbiter() ?? null;
    this.lockRequest.owner = this;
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
    this.overridesChecksums = this.scrub.overridesChecksums;
    this.sector = region * this.mirror.regionSectors;
    this.maxChunkSectors = Infinity;
    this.acquire(false);
  }

  freeBuffers(): void {
    this.comparison.freeBuffers();
  }

  private acquire(exclusive: boolean): void {
    this.lockRequest.start = this.region * this.mirror.regionSectors;
    this.lockRequest.end = this.lockRequest.start + this.mirror.getRegionSectors(this.region);
    this.lockRequest.exclusive = exclusive;
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  onRangeGranted(): void {
    if (this.mirror.inconsistent.test(this.region)) {
      this.unlock();
      this.mirror.resync.resyncOnDemand(this);
    } else if (this.lockRequest.exclusive) this.prepareRepair();
    else if (
      !this.zeroMap.query(
        this.listComparableLegs(),
        this.sector,
        this.lockRequest.end - this.sector,
      )
    ) {
      this.readChunk();
    }
  }

  onZeroMapReady(): void {
    this.readChunk();
  }

  private listComparableLegs(): readonly Leg[] {
    return this.mirror.legs.filter(
      (leg) => leg.state === 'in-sync' && !leg.outOfSync.test(this.region),
    );
  }

  onResynced(errno: number): void {
    if (errno === 0) this.acquire(this.lockRequest.exclusive);
    else this.finish('unsettled');
  }

  /**
   * A repair is a write: the set and the region are dirty, durably, while one is under way, so that legs
   * that are out lack the region after a crash too.
   */
  private prepareRepair(): void {
    this.hasPendingWrite = true;
    this.mirror.pendingWrites.increment(this.region, this.region);
    this.markDirtyAndRead();
  }

  private markDirtyAndRead(): void {
    const { mirror, region } = this;
    if (!mirror.ensureMarkedDirty()) mirror.updateQueue.wait(this);
    else if (mirror.dirtyLog.dirtyState.tryBeginWrite(region, region)) this.readChunk();
    else mirror.dirtyLog.markDirty(this);
  }

  onCommitted(errno: number): void {
    if (errno === 0) this.markDirtyAndRead();
    else this.finish('left');
  }

  onMarkedDirty(errno: number): void {
    this.onCommitted(errno);
  }

  private readChunk(): void {
    const { mirror } = this;
    if (this.scrub.isShuttingDown) {
      this.finish('left');
      return;
    }
    const legs = this.listComparableLegs();
    if (legs.length < 2) {
      this.findings.addOutOfSync(this.lockRequest.end - this.sector);
      this.finish('left');
      return;
    }
    if (!this.lockRequest.exclusive) this.skipHoles(legs);
    const remainingSectors = this.lockRequest.end - this.sector;
    if (remainingSectors === 0) {
      this.finish('checked');
      return;
    }
    this.chunkBytes = mirror.resync.getChunkBytes(true);
    const sectors = Math.min(sectorsFloor(this.chunkBytes), this.maxChunkSectors, remainingSectors);
    mirror.throttle.charge(sectorsToBytes(sectors));
    if (this.repairWriter.consumeAbandonedFlag()) this.comparison.freeBuffers();
    this.comparison.start(legs, this.sector, sectors, this.chunkBytes);
  }

  /** Answers of servers are of this claim: under the next one all is read. */
  private skipHoles(legs: readonly Leg[]): void {
    const sectors = this.zeroMap.countCommonZeroes(
      legs,
      this.sector,
      this.lockRequest.end - this.sector,
    );
    this.sector += sectors;
    this.findings.checkedSectors += sectors;
    this.findings.holeSectors += sectors;
  }

  onLegsRead(): void {
    if (this.mirror.inconsistent.test(this.region)) {
      // Since they were asked: they may differ, and none is wrong.
      this.onRangeGranted();
      return;
    }
    if (this.comparison.isOutdated) {
      this.readChunk();
      return;
    }
    const { allSucceeded, areEqual } = this.comparison;
    if (allSucceeded && areEqual) {
      this.learnChecksums();
      return;
    }
    if (this.comparison.allUnreachable) {
      this.finish('unsettled');
      return;
    }
    if (!this.lockRequest.exclusive && (!allSucceeded || this.repair !== 'none')) {
      // Something may have to be written: alone, and after another look.
      this.unlock();
      this.acquire(true);
      return;
    }
    if (!allSucceeded && this.comparison.sectors > this.mirror.blockSectors) {
      // Down to the very block: the rest of the piece is compared like any other.
      this.maxChunkSectors = this.mirror.halveLength(this.comparison.sectors);
      this.readChunk();
      return;
    }
    this.handleReadErrors();
    this.mismatches = areEqual ? [] : findMismatches(this.comparison, this.mirror.blockSectors);
    if (areEqual || this.arbiter === null) this.planAndRepair();
    else this.arbiter.start(this.comparison, () => this.onArbiterReady());
  }

  /** Who is right, block by block, as far as there are checksums. */
  private onArbiterReady(): void {
    const { arbiter, comparison } = this;
    if (this.restartIfOutdated() || arbiter === null) return;
    this.mismatches = this.mismatches.flatMap((mismatch) =>
      splitByCorrectLeg(mismatch, arbiter, comparison.legs),
    );
    this.planAndRepair();
  }

  /** Legs that are equal may have no checksums there yet. */
  private learnChecksums(): void {
    const { arbiter, comparison, mirror } = this;
    if (arbiter === null) {
      this.finishChunk();
      return;
    }
    arbiter.start(comparison, () => {
      if (this.restartIfOutdated()) return;
      mirror.checksums?.learn(arbiter, comparison);
      this.finishChunk();
    });
  }

  /** While sums were read the legs have become other than they were: they are compared again. */
  private restartIfOutdated(): boolean {
    const isInconsistent = this.mirror.inconsistent.test(this.region);
    if (isInconsistent) this.onRangeGranted();
    else if (this.comparison.isOutdated) this.readChunk();
    else return false;
    return true;
  }

  private planAndRepair(): void {
    this.failedLegs = 0;
    this.planRepairs();
    this.startNextRepair();
  }

  private handleReadErrors(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    for (const [legIndex, leg] of legs.entries()) {
      const errno = errors[legIndex] ?? ERRNO.OK;
      if (errno === ERRNO.OK || !leg.isActive) continue;
      this.findings.addUnreadable({ sector, sectors, leg: leg.slot });
      // A leg that has become shorter or is gone leaves; what others cannot read is written anew below.
      if (errno === ERRNO.ENXIO || errno === ERRNO.ENOTCONN)
        this.mirror.legErrors.handleReadError(leg, sector, sectors, errno);
      else leg.recordError('read', errno);
    }
    if (legs.some((_, legIndex) => errors[legIndex] === ERRNO.OK)) {
      this.mirror.legErrors.handleUnreachableLegs(sector, sectors);
    }
  }

  /** What is to be written where, by the leg whose bytes are right; nothing where nobody can say. */
  private planRepairs(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    this.repairsBySource.clear();
    const first = errors.indexOf(ERRNO.OK);
    if (first < 0 || first >= legs.length) {
      this.findings.isPartial = true;
      return;
    }
    const unreadable = legs.filter((_, legIndex) => errors[legIndex] !== ERRNO.OK);
    let position = sector;
    for (const [i, mismatch] of this.mismatches.entries()) {
      this.addRepairExtent(first, position, mismatch.sector - position, unreadable);
      position = mismatch.sector + mismatch.sectors;
      const sourceSlot = this.chooseRepairSource(mismatch);
      if (sourceSlot === null) continue;
      const overridden = contradictsChecksums(mismatch, sourceSlot);
      const isVerified = mismatch.right !== undefined && !overridden;
      if (!isVerified) this.mirror.checksums?.invalidate(mismatch.sector, mismatch.sectors);
      const badLegs = legs.filter(({ slot }) =>
        mismatch.groups.some((group) => group.includes(slot) && !group.includes(sourceSlot)),
      );
      if (isVerified) {
        for (const leg of badLegs)
          leg.healedBlocks += Math.ceil(mismatch.sectors / CHECKSUM_BLOCK_SECTORS);
      }
      const legIndex = legs.findIndex(({ slot }) => slot === sourceSlot);
      this.addRepairExtent(legIndex, mismatch.sector, mismatch.sectors, [
        ...badLegs,
        ...unreadable,
      ]);
      this.mismatches[i] = { ...mismatch, ...(overridden && { overridden }), repaired: true };
    }
    this.addRepairExtent(first, position, sector + sectors - position, unreadable);
  }

  /** The leg whose bytes are right; null: nobody can say, and nobody guesses. */
  private chooseRepairSource(mismatch: Mismatch): number | null {
    const { repair } = this;
    if (repair === 'none') return null;
    if (repair === 'majority')
      return mismatch.right ?? findMajorityLeg(mismatch, this.scrub.voters);
    if (contradictsChecksums(mismatch, repair.slot) && !this.overridesChecksums) return null;
    const { legs, errors } = this.comparison;
    return errors[legs.indexOf(repair)] === ERRNO.OK ? repair.slot : null;
  }

  private addRepairExtent(
    legIndex: number,
    sector: number,
    sectors: number,
    legs: readonly Leg[],
  ): void {
    if (sectors === 0 || legs.length === 0) return;
    const extents = this.repairsBySource.get(legIndex) ?? [];
    for (const leg of legs) extents.push({ leg, sector, sectors });
    this.repairsBySource.set(legIndex, extents);
  }

  private startNextRepair(): void {
    const [plan] = this.repairsBySource;
    if (plan === undefined) {
      for (const mismatch of this.mismatches) this.scrub.onMismatch(mismatch, this.findings);
      this.mismatches = [];
      this.finishChunk();
      return;
    }
    const [legIndex, extents] = plan;
    this.repairsBySource.delete(legIndex);
    this.repairWriter.begin(this.comparison.getBuffer(legIndex), this.comparison.sector);
    for (const { leg, sector, sectors } of extents) {
      if (leg.isActive) this.repairWriter.add(leg, sector - this.comparison.sector, sectors);
    }
    this.markOtherLegsOutOfSync();
    if (!this.repairWriter.start()) this.onRepairDone();
  }

  onRepairError(leg: Leg, errno: number): void {
    this.failedLegs += 1;
    const { region } = this;
    const regions = { first: region, last: region };
    const fault = { kind: 'resync', errno, mayBeFlushError: true, regions } as const;
    if (leg.isActive) this.mirror.legErrors.handleWriteError(leg, fault);
  }

  onRepairDone(): void {
    const { mirror, region } = this;
    mirror.markUnflushed(region, region);
    this.markOtherLegsOutOfSync();
    mirror.resync.kick();
    if (this.failedLegs > 0)
      this.mismatches = this.mismatches.map((mismatch) => ({ ...mismatch, repaired: false }));
    this.startNextRepair();
  }

  /** Legs that are being filled, or are out, may hold what is being written over: they lack it now. */
  private markOtherLegsOutOfSync(): void {
    for (const leg of this.mirror.legs) {
      if (leg.state !== 'in-sync') leg.outOfSync.setRange(this.region, this.region);
    }
  }

  private finishChunk(): void {
    this.sector += this.comparison.sectors;
    this.maxChunkSectors = this.comparison.sectors * 2;
    this.findings.checkedSectors += this.comparison.sectors;
    if (this.sector < this.lockRequest.end) this.readChunk();
    else this.finish('checked');
  }

  private unlock(): void {
    if (this.hasPendingWrite) this.mirror.pendingWrites.decrement(this.region, this.region);
    this.hasPendingWrite = false;
    if (this.lockRequest.isEnqueued) this.mirror.rangeLock.release(this.lockRequest);
  }

  private finish(outcome: ScrubOutcome): void {
    this.outcome = outcome;
    this.unlock();
    this.mirror.loop.defer(this);
  }

  complete(): void {
    this.isBusy = false;
    this.scrub.onRegionDone(this, this.outcome);
  }
}

/** Returns true if the checksums identify a correct copy, and the leg in `slot` holds different data. */
function contradictsChecksums({ groups, right }: Mismatch, slot: number): boolean {
  return (
    right !== undefined && !groups.some((group) => group.includes(right) && group.includes(slot))
  );
}

/** The same difference, in parts where the same leg is right. */
function splitByCorrectLeg(mismatch: Mismatch, arbiter: Arbiter, legs: readonly Leg[]): Mismatch[] {
  const parts: Mismatch[] = [];
  const end = mismatch.sector + mismatch.sectors;
  for (let sector = mismatch.sector; sector < end;) {
    const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    const sectors = Math.min(end, (block + 1) * CHECKSUM_BLOCK_SECTORS) - sector;
    const correctSlot = legs[arbiter.findCorrectLeg(block)]?.slot;
    const last = parts.at(-1);
    if (last !== undefined && last.right === correctSlot) {
      parts[parts.length - 1] = { ...last, sectors: last.sectors + sectors };
    } else {
      parts.push({
        ...mismatch,
        sector,
        sectors,
        ...(correctSlot !== undefined && { right: correctSlot }),
      });
    }
    sector += sectors;
  }
  return parts;
}

/** Block by block which legs agree; neighbours with the same answer are one range. */
function findMismatches(comparison: LegComparison, blockSectors: number): Mismatch[] {
  const mismatches: Mismatch[] = [];
  let lastKey = '';
  for (let position = 0; position < comparison.sectors; position += blockSectors) {
    const groups = groupLegsByContent(
      comparison,
      sectorsToBytes(position),
      sectorsToBytes(position + blockSectors),
    );
    if (groups.length < 2) {
      lastKey = '';
      continue;
    }
    const key = JSON.stringify(groups);
    const previous = mismatches.at(-1);
    if (key === lastKey && previous !== undefined) {
      mismatches[mismatches.length - 1] = { ...previous, sectors: previous.sectors + blockSectors };
    } else {
      mismatches.push({
        sector: comparison.sector + position,
        sectors: blockSectors,
        groups,
        repaired: false,
      });
    }
    lastKey = key;
  }
  return mismatches;
}

function groupLegsByContent(comparison: LegComparison, from: number, end: number): number[][] {
  const groups: { readonly legIndex: number; readonly legs: number[] }[] = [];
  for (const [legIndex, leg] of comparison.legs.entries()) {
    if (comparison.errors[legIndex] !== ERRNO.OK) continue;
    const bytes = comparison.getBuffer(legIndex);
    const matchingGroup = groups.find((group) =>
      isEqual(comparison.getBuffer(group.legIndex), bytes, from, end),
    );
    if (matchingGroup === undefined) groups.push({ legIndex, legs: [leg.slot] });
    else matchingGroup.legs.push(leg.slot);
  }
  return groups.map(({ legs }) => legs).sort((a, b) => b.length - a.length);
}
