/*
 * Scrubs one region of a RAID 1 mirror: compares the legs, and repairs them. scrub.ts
 * schedules the regions.
 *
 * A leg's slot is its permanent number, whereas a `legIndex` is a position in the current
 * comparison.
 *
 * 1. Take a shared range lock, which excludes writes. If the region is inconsistent, have it
 *    resynced first. Any remaining difference means that some leg is corrupt.
 * 2. Skip ranges that are holes on all legs, unless a checksum shows that data belongs there. Read
 *    each other chunk from all in-sync legs.
 * 3. If the legs are equal and contradict no checksum, fill in missing checksums and continue with
 *    the next chunk.
 * 4. If a read failed, or the legs differ and this is no dry run, exchange the lock for an
 *    exclusive one. Mark the region as dirty in the write-intent bitmap. Read the chunk again,
 *    because a client may have written while the lock was released.
 * 5. Choose the source for each mismatch from the checksums, by majority, or as the administrator
 *    specified. Write its data to the other legs, and report the mismatch.
 *
 * A block that one leg cannot read is rewritten there if the readable legs agree, except in a
 * dry run. If they disagree and no source can be chosen, the block is left alone,
 * because copying one version would give that version a false majority. A block for which no leg
 * matches the checksum is only reported and listed as bad, unless the administrator accepts it.
 * No repair overwrites data that matches its checksum, unless the administrator resolves a conflict.
 *
 * Locating a bad sector takes a dozen failed reads, and a hard disk blocks for 7 to 120 seconds in each.
 * After such a slow error, the leg is not read again, and receives the whole chunk, provided that the
 * other legs have all of it intact.
 */

import type { ScrubMismatch } from '../../base/status.ts';
import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import type { Completion } from '../../block/loop.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { isEqual, isZero } from '../background/compare-bytes.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { isBadSectorErrno, isMediaErrno, isTruncatedErrno, type Leg } from '../legs/leg.ts';
import { STALL_MS } from '../legs/slow-legs.ts';
import {
  LegComparison,
  type LegComparisonOwner,
  chooseBackgroundReadFlags,
} from '../background/compare.ts';
import { RepairWriter, type RepairWriterOwner } from '../background/repair.ts';
import type { Arbiter, ResyncWaiter, DirtyBitWaiter, RepairContext } from '../state.ts';
import { findMajorityLeg } from '../background/majority.ts';
import { canMerge, type ScrubFindings, type ScrubMode } from './scrub-report.ts';
import { CHECKSUM_BLOCK_SECTORS, CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';
import { ZeroMap, type ZeroMapOwner } from '../background/zero-map.ts';

/**
 * The result of scrubbing a region:
 *
 * - `checked`: the whole region was compared.
 * - `unreadable`: no comparison was possible, because the region is inconsistent and its resync
 *   failed, or because all legs are unreachable.
 * - `unfinished`: the comparison ended early, because the mirror is stopping or too few legs have
 *   a current copy.
 */
export type ScrubOutcome = 'checked' | 'unreadable' | 'unfinished';

export type RepairSource = ScrubMode | Leg;

interface RegionScrubberOwner {
  /** The latest pass (scrub-pass.ts). A region keeps the values that it found at its start. */
  readonly pass: {
    readonly repair: RepairSource;
    /** True if the specified source leg is also used where no leg matches the checksum. */
    readonly acceptsBadBlocks: boolean;
    readonly findings: ScrubFindings;
  };
  /** The slots of the legs that count toward a majority. */
  readonly voters: readonly number[];
  readonly minLegs: number;
  /** True if the mirror is stopping, so that regions in progress should end as soon as possible. */
  readonly isShuttingDown: boolean;
  onMismatch(mismatch: ScrubMismatch, findings: ScrubFindings): void;
  /** Reports that the leg's unreadable sectors, or else its corrupt sectors, have been rewritten. */
  onRepaired(leg: Leg, wasUnreadable: boolean): void;
  onRegionDone(scrubber: RegionScrubber, outcome: ScrubOutcome): void;
}

interface RepairExtent {
  readonly leg: Leg;
  readonly sector: number;
  readonly sectors: number;
}

/** The state machine that scrubs one region. The object is reused for one region after another. */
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
  /**
   * Belongs to the superblock update queue. While a repair waits for a superblock write, the queue
   * notes here which change that write must include.
   */
  requiredVersion = 0;
  private readonly mirror: RepairContext;
  private readonly scrub: RegionScrubberOwner;
  private readonly lockRequest = new RangeLockRequest();
  private readonly comparison: LegComparison;
  private readonly repairWriter: RepairWriter;
  private readonly zeroMap: ZeroMap;
  private readonly arbiter: Arbiter | null;
  /**
   * The findings of the scrub that started this region. A new scrub may begin before the region is
   * finished.
   */
  private findings: ScrubFindings;
  private repair: RepairSource = 'none';
  private acceptsBadBlocks = false;
  private chunkBytes = 0;
  /**
   * The limit on the chunk size, which is halved after a read error and doubles again after each
   * completed chunk.
   */
  private maxChunkSectors = Infinity;
  private sector = 0;
  private readStartMs = 0;
  private isPinned = false;
  /** False if the region could not be marked as dirty, which rules out a repair. */
  private canWrite = true;
  private readonly repairs: RepairExtent[] = [];
  private mismatches: ScrubMismatch[] = [];
  /**
   * The repair writes that remain for the current chunk, keyed by the `legIndex` of their source.
   */
  private readonly repairsBySource = new Map<number, RepairExtent[]>();
  /** The sectors of the region that have a checksum, and for which every leg has returned EIO. */
  private readonly lostSectors: number[] = [];
  /** True if some leg has returned data from the region, which rules out a total outage. */
  private sawData = false;
  private failedWrites = 0;
  private outcome: ScrubOutcome = 'checked';

  constructor(mirror: RepairContext, scrub: RegionScrubberOwner) {
    this.mirror = mirror;
    this.scrub = scrub;
    this.findings = scrub.pass.findings;
    this.comparison = new LegComparison(mirror, this);
    this.repairWriter = new RepairWriter(mirror, this);
    this.zeroMap = new ZeroMap(this, mirror.clock, mirror.blockSectors);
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
    this.findings = this.scrub.pass.findings;
    this.repair = this.scrub.pass.repair;
    this.acceptsBadBlocks = this.scrub.pass.acceptsBadBlocks;
    this.sector = region * this.mirror.regionSectors;
    this.maxChunkSectors = Infinity;
    this.canWrite = true;
    this.sawData = false;
    this.comparison.knownErrors.clear();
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
    if (this.mirror.regionStates.inconsistent.test(this.region)) {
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

  /**
   * Returns the in-sync legs that have a current copy of the region. With checksums, the list also
   * has the in-sync legs that await a rewrite after a read error, because a block that is corrupt on
   * all legs keeps them waiting forever.
   */
  private listComparableLegs(): readonly Leg[] {
    return this.mirror.legs.filter(
      (leg) =>
        leg.state === 'in-sync' && (this.arbiter !== null || !leg.outOfSync.test(this.region)),
    );
  }

  onResynced(errno: number): void {
    if (errno === 0) this.acquire(this.lockRequest.exclusive);
    else this.finish('unreadable');
  }

  /**
   * Reads the chunk for a repair once both the superblock and the region are durably marked as
   * dirty. Otherwise requests the missing mark, whose callback calls this method again. As for a
   * client write, the marks ensure that absent legs get the region resynced even after a crash.
   * A dry run or a read-only mirror only reads the chunk again, to locate the error.
   *
   * Unlike a client write, the repair never counts as in progress or unflushed, and only keeps the
   * region dirty. If a flush fails on all legs, the mirror rewrites all such regions from the first
   * leg, which may be the corrupt one. A repair uses FUA, so a failed flush cannot lose it.
   */
  private prepareRepair(): void {
    const { mirror, region } = this;
    if (mirror.limits.readOnly || this.repair === 'none') {
      this.canWrite = false;
      this.readChunk();
    } else if (!mirror.updateQueue.ensureMarkedDirty()) mirror.updateQueue.wait(this);
    else if (!mirror.dirtyLog.dirtyState.tryBeginWrite(region, region))
      mirror.dirtyLog.markDirty(this);
    else {
      mirror.pendingWrites.pin(region);
      this.isPinned = true;
      this.readChunk();
    }
  }

  onCommitted(errno: number): void {
    if (errno === 0) this.prepareRepair();
    else this.continueWithoutRepair();
  }

  /**
   * Compares the rest of the region without writing, so that its mismatches are still reported. The
   * findings are marked as inconclusive.
   */
  private continueWithoutRepair(): void {
    this.canWrite = false;
    this.findings.isInconclusive = true;
    this.readChunk();
  }

  onMarkedDirty(errno: number): void {
    this.onCommitted(errno);
  }

  private readChunk(): void {
    const { mirror } = this;
    if (this.scrub.isShuttingDown) {
      this.finish('unfinished');
      return;
    }
    this.passOnErrorsOfEjectedLegs();
    const legs = this.listComparableLegs();
    if (legs.length < this.scrub.minLegs) {
      this.findings.addOutOfSync(this.lockRequest.end - this.sector);
      this.finish('unfinished');
      return;
    }
    if (legs.length < mirror.legs.length) this.findings.hasOmittedData = true;
    if (legs.length < 2) this.findings.hasUncomparedData = true;
    if (!this.lockRequest.exclusive && !this.skipHoles(legs)) return;
    const remainingSectors = this.lockRequest.end - this.sector;
    if (remainingSectors === 0) {
      this.finish('checked');
      return;
    }
    this.chunkBytes = mirror.resync.getChunkBytes(true);
    const sectors = Math.min(sectorsFloor(this.chunkBytes), this.maxChunkSectors, remainingSectors);
    mirror.throttle.charge(sectorsToBytes(sectors));
    if (this.repairWriter.consumeAbandonedFlag()) this.comparison.freeBuffers();
    const flags = chooseBackgroundReadFlags(mirror, this.region);
    this.readStartMs = mirror.clock.nowMs();
    this.comparison.start(legs, this.sector, sectors, this.chunkBytes, flags);
  }

  /**
   * Advances past the sectors that are holes on all legs. The hole information is valid only under
   * the shared lock with which it was queried, so nothing is skipped under the exclusive lock. A
   * hole whose checksum describes data is not skipped, because all legs have lost that data.
   * Returns false if the checksums have to be loaded first, after which `readChunk` runs again.
   */
  private skipHoles(legs: readonly Leg[]): boolean {
    const { checksums, dirtyLog } = this.mirror;
    const remainingSectors = this.lockRequest.end - this.sector;
    let sectors = this.zeroMap.countCommonZeroes(legs, this.sector, remainingSectors);
    if (sectors > 0 && checksums !== null && !dirtyLog.readsZeros(this.region)) {
      const emptySectors = checksums.countEmptySectors(this.sector, sectors);
      if (emptySectors === CHECKSUMS_NOT_LOADED) {
        checksums.load(this.sector, sectors, { onChecksumsLoaded: () => this.readChunk() });
        return false;
      }
      sectors = emptySectors;
    }
    this.sector += sectors;
    this.findings.checkedSectors += sectors;
    this.findings.holeSectors += sectors;
    return true;
  }

  /**
   * Evaluates the comparison of a chunk, as in steps 3 to 5 of the file header.
   *
   * The chunk is read again if the region became inconsistent during the reads, or if a leg failed
   * or went out of sync during that time. After a read error, the chunk is halved until the error
   * is confined to one block, or the chunk can be rewritten as a whole. If all legs are unreachable,
   * the region ends as `unreadable`.
   */
  onLegsRead(): void {
    this.rememberSlowErrors();
    if (this.mirror.regionStates.inconsistent.test(this.region)) {
      // Discard the comparison and start over if the region became inconsistent during the reads,
      // because a difference would then not indicate corruption.
      this.onRangeGranted();
      return;
    }
    if (this.comparison.isOutdated) {
      this.readChunk();
      return;
    }
    const { allSucceeded, areEqual } = this.comparison;
    if (allSucceeded && areEqual) {
      this.verifyEqualLegs();
      return;
    }
    if (this.comparison.allUnreachable) {
      this.finish('unreadable');
      return;
    }
    if (!this.lockRequest.exclusive && (!allSucceeded || this.repair !== 'none')) {
      // A read error or a repair may require a write, so replace the shared lock with an exclusive
      // one and read the chunk again.
      this.unlock();
      this.acquire(true);
      return;
    }
    if (!allSucceeded && this.comparison.sectors > this.mirror.blockSectors) {
      if (areEqual && this.mayRewriteChunk()) this.rewriteChunkIfIntact();
      else this.halveChunk();
      return;
    }
    this.handleReadErrors();
    this.mismatches = areEqual ? [] : findMismatches(this.comparison, this.mirror.blockSectors);
    if (this.arbiter === null) this.planAndRepair();
    else this.arbiter.start(this.comparison, () => this.onArbiterReady());
  }

  private rememberSlowErrors(): void {
    if (this.mirror.clock.nowMs() - this.readStartMs < STALL_MS) return;
    const { legs, errors, knownErrors } = this.comparison;
    for (const [legIndex, leg] of legs.entries()) {
      const errno = getItem(errors, legIndex);
      if (isMediaErrno(errno)) knownErrors.set(leg, errno);
    }
  }

  private passOnErrorsOfEjectedLegs(): void {
    const { knownErrors, sector, sectors } = this.comparison;
    for (const [leg, errno] of knownErrors)
      if (!leg.isActive) this.mirror.legErrors.rewriteAfterReAdd(leg, sector, sectors, errno);
  }

  /**
   * Returns true if another leg has supplied the chunk, and either all errors were slow or the chunk is down to one
   * checksum block. A smaller write could fail, because a 512e disk or the page cache must first read the rest of
   * the bad block (`__block_write_begin_int`). Without checksums, that rest could be the only correct copy.
   */
  private mayRewriteChunk(): boolean {
    const { legs, errors, knownErrors, sector, sectors } = this.comparison;
    if (!this.canWrite || this.mirror.badBlocks.overlaps(sector, sectors)) return false;
    const failed = legs.filter((_, legIndex) => errors[legIndex] !== ERRNO.OK);
    if (failed.length === legs.length) return false;
    const isOneBlock = this.arbiter !== null && sectors === CHECKSUM_BLOCK_SECTORS;
    return isOneBlock || failed.every((leg) => knownErrors.has(leg));
  }

  /** Where the readable legs fail their checksums, the unreadable leg may hold the only good copy. */
  private rewriteChunkIfIntact(): void {
    const { arbiter, comparison } = this;
    const rewrite = (): void => {
      this.handleReadErrors();
      this.mismatches = [];
      this.planAndRepair();
    };
    if (arbiter === null) {
      rewrite();
      return;
    }
    arbiter.start(comparison, () => {
      if (this.restartIfOutdated()) return;
      if (applyChecksums([], arbiter, comparison).length === 0) rewrite();
      else this.halveChunk();
    });
  }

  /** Narrows a read error down, so that the rest of the chunk is compared normally. */
  private halveChunk(): void {
    this.comparison.knownErrors.clear();
    this.maxChunkSectors = this.mirror.halveLength(this.comparison.sectors);
    this.readChunk();
  }

  private onArbiterReady(): void {
    const { arbiter, comparison } = this;
    assert(arbiter !== null, 'checksums were loaded for a scrub without checksums');
    if (this.restartIfOutdated()) return;
    this.mismatches = applyChecksums(this.mismatches, arbiter, comparison);
    // A leg that has lost data may have lost its copy of the checksums too.
    if (comparison.allSucceeded) this.mirror.checksums?.learn(arbiter, comparison);
    this.planAndRepair();
  }

  private verifyEqualLegs(): void {
    const { arbiter, comparison, mirror } = this;
    if (arbiter === null) {
      this.finishChunk();
      return;
    }
    arbiter.start(comparison, () => {
      if (this.restartIfOutdated()) return;
      this.mismatches = applyChecksums([], arbiter, comparison);
      if (this.mismatches.length > 0 && this.acceptsBadBlocks && !this.lockRequest.exclusive) {
        this.unlock();
        this.acquire(true);
        return;
      }
      mirror.checksums?.learn(arbiter, comparison);
      this.planAndRepair();
    });
  }

  private restartIfOutdated(): boolean {
    const isInconsistent = this.mirror.regionStates.inconsistent.test(this.region);
    if (isInconsistent) this.onRangeGranted();
    else if (this.comparison.isOutdated) this.readChunk();
    else return false;
    return true;
  }

  private planAndRepair(): void {
    this.failedWrites = 0;
    this.planRepairs();
    this.startNextRepair();
  }

  private handleReadErrors(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    for (const [legIndex, leg] of legs.entries()) {
      const errno = getItem(errors, legIndex);
      if (errno === ERRNO.OK || !leg.isActive) continue;
      this.findings.addUnreadable({ sector, sectors, leg: leg.slot });
      // The mirror's error handler deals with a truncated or disconnected leg. For other errors,
      // the repair rewrites the block.
      if (isTruncatedErrno(errno) || errno === ERRNO.DISCONNECTED)
        this.mirror.legErrors.handleReadError(leg, sector, sectors, errno);
      else leg.health.recordError('read', errno);
    }
    if (legs.some((_, legIndex) => errors[legIndex] === ERRNO.OK)) {
      this.mirror.legErrors.handleUnreachableLegs(sector, sectors);
    }
  }

  private planRepairs(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    this.repairsBySource.clear();
    const first = errors.indexOf(ERRNO.OK);
    if (first < 0 || first >= legs.length) {
      this.findings.isInconclusive = true;
      this.mismatches = [{ sector, sectors, groups: [], noCorrectCopy: true, repaired: false }];
      // Without a checksum, a listed block would stay bad even if a leg could read it again.
      if (
        legs.every((_, i) => isBadSectorErrno(getItem(errors, i))) &&
        this.arbiter?.hasChecksum(sector) === true
      )
        this.lostSectors.push(sector);
      return;
    }
    this.sawData = true;
    if (!this.canWrite) return;
    // Rewriting a truncated leg would hide that the rest of its data is gone too.
    // At a bad block, the data of the readable legs is arbitrary.
    const isAccepted =
      this.acceptsBadBlocks && legs.some((leg, i) => leg === this.repair && errors[i] === ERRNO.OK);
    const isBad = this.mirror.badBlocks.overlaps(sector, sectors) && !isAccepted;
    const unreadable = legs.filter(
      (leg, i) => errors[i] !== ERRNO.OK && !leg.health.isTruncated && !isBad,
    );
    let position = sector;
    for (const [i, mismatch] of this.mismatches.entries()) {
      this.addRepairExtent(first, position, mismatch.sector - position, unreadable);
      position = mismatch.sector + mismatch.sectors;
      const sourceSlot = this.chooseRepairSource(mismatch);
      if (sourceSlot === null) continue;
      const isVerified = mismatch.right !== undefined;
      if (!isVerified) this.mirror.checksums?.invalidate(mismatch.sector, mismatch.sectors);
      const badLegs = legs.filter(({ slot }) =>
        mismatch.groups.some((group) => group.includes(slot) && !group.includes(sourceSlot)),
      );
      if (isVerified) {
        for (const leg of badLegs)
          leg.countHealedBlocks(Math.ceil(mismatch.sectors / CHECKSUM_BLOCK_SECTORS));
      }
      const legIndex = legs.findIndex(({ slot }) => slot === sourceSlot);
      this.addRepairExtent(legIndex, mismatch.sector, mismatch.sectors, [
        ...badLegs,
        ...unreadable,
      ]);
      this.mismatches[i] = { ...mismatch, repaired: true };
    }
    this.addRepairExtent(first, position, sector + sectors - position, unreadable);
  }

  /**
   * Returns the slot of the leg from which to repair a mismatch, or null to leave the mismatch
   * alone. In the mode `majority`, a leg that the checksums identify (`mismatch.right`) takes
   * precedence over the majority. A leg that the administrator specified must have been readable,
   * and must match the checksum if any leg does.
   */
  private chooseRepairSource(mismatch: ScrubMismatch): number | null {
    const { repair } = this;
    if (repair === 'none') return null;
    if (repair === 'checksums') return mismatch.right ?? null;
    if (repair === 'majority') {
      const mayVote = mismatch.noCorrectCopy !== true && mismatch.isConflict !== true;
      return mismatch.right ?? (mayVote ? findMajorityLeg(mismatch, this.scrub.voters) : null);
    }
    const group = mismatch.groups.find((slots) => slots.includes(repair.slot));
    if (group === undefined) return null;
    if (mismatch.right !== undefined) return group.includes(mismatch.right) ? repair.slot : null;
    if (mismatch.noCorrectCopy === true || mismatch.isConflict === true)
      return this.canAccept(repair, group, mismatch) ? repair.slot : null;
    // After a read error, the chunk can be too small to tell which leg matches the checksum.
    const isFragment = this.comparison.sectors % CHECKSUM_BLOCK_SECTORS !== 0;
    return isFragment && this.arbiter?.hasChecksum(mismatch.sector) === true ? null : repair.slot;
  }

  /**
   * Returns true if the content of `leg` may replace a bad block. `group` has the slots of the legs with
   * that content. A leg without a vote may never have received the block. It then holds zeros, because
   * the rebuild skipped the block, or the disk's former content, because the disk dropped the write.
   */
  private canAccept(leg: Leg, group: readonly number[], mismatch: ScrubMismatch): boolean {
    const { comparison } = this;
    const { sector, sectors, groups, isConflict } = mismatch;
    const bytes = comparison.getBuffer(comparison.legs.indexOf(leg));
    const offset = sectorsToBytes(sector - comparison.sector);
    const hasData = !isZero(bytes.subarray(offset), sectorsToBytes(sectors));
    const hasVote = group.some((slot) => this.scrub.voters.includes(slot));
    // Zeros can be one of the two sides of a conflict, if the dropped write was a discard.
    if (isConflict === true)
      return hasVote || hasData || (this.acceptsBadBlocks && groups.length === 2);
    const isContradicted = this.mirror.checksums?.isUndecidable(sector) !== true;
    return this.acceptsBadBlocks && (hasVote || (hasData && (group.length > 1 || !isContradicted)));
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
      if (this.failedWrites === 0) this.reportRepairs();
      this.repairs.length = 0;
      this.updateBadBlocks();
      this.mismatches = [];
      this.finishChunk();
      return;
    }
    this.assertProtected();
    const [legIndex, extents] = plan;
    this.repairsBySource.delete(legIndex);
    this.repairWriter.begin(this.comparison.getBuffer(legIndex), this.comparison.sector);
    for (const { leg, sector, sectors } of extents) {
      if (leg.isActive) this.repairWriter.add(leg, sector - this.comparison.sector, sectors);
    }
    this.repairs.push(...extents);
    this.mirror.regionStates.onScrubRepair(this.region);
    if (!this.repairWriter.start()) this.onRepairDone();
  }

  /** Asserts what must hold for as long as a repair changes the legs. */
  private assertProtected(): void {
    const { lockRequest, mirror, region } = this;
    assert(
      lockRequest.isGranted && lockRequest.exclusive,
      'D7: a repair without an exclusive lock',
    );
    assert(!mirror.dirtyLog.dirtyState.isCleanOrClearing(region), 'D3: a repair in a clean region');
  }

  private reportRepairs(): void {
    const { legs, errors } = this.comparison;
    for (const { leg, sectors } of this.repairs) {
      const errno = errors[legs.indexOf(leg)];
      if (!leg.isActive || errno === ERRNO.DISCONNECTED) continue;
      if (errno !== ERRNO.OK) this.findings.rewrittenSectors += sectors;
      this.scrub.onRepaired(leg, errno !== ERRNO.OK);
    }
  }

  /** Lists the blocks of the chunk that have no correct copy, and removes those that are intact. */
  private updateBadBlocks(): void {
    const { badBlocks, checksums } = this.mirror;
    const { sector, sectors, allSucceeded } = this.comparison;
    if (checksums === null || !allSucceeded) return;
    let position = sector;
    for (const mismatch of this.mismatches.filter(({ repaired }) => !repaired)) {
      badBlocks.remove(position, mismatch.sector - position);
      position = mismatch.sector + mismatch.sectors;
      if (mismatch.noCorrectCopy !== true && mismatch.isConflict !== true) continue;
      for (let bad = mismatch.sector; bad < position; bad += CHECKSUM_BLOCK_SECTORS)
        checksums.listAsBad(bad);
      if (mismatch.isConflict === true) badBlocks.noteConflict(mismatch.sector);
    }
    badBlocks.remove(position, sector + sectors - position);
  }

  onRepairError(leg: Leg, errno: number): void {
    this.failedWrites += 1;
    const { region } = this;
    const regions = { first: region, last: region };
    const fault = { kind: 'resync', errno, mayBeFlushError: true, regions } as const;
    if (leg.isActive) this.mirror.legErrors.handleWriteError(leg, fault);
  }

  onRepairDone(): void {
    this.assertProtected();
    this.mirror.regionStates.onScrubRepair(this.region);
    this.mirror.resync.kick();
    if (this.failedWrites > 0)
      this.mismatches = this.mismatches.map((mismatch) => ({ ...mismatch, repaired: false }));
    this.startNextRepair();
  }

  private finishChunk(): void {
    this.comparison.knownErrors.clear();
    this.sector += this.comparison.sectors;
    this.maxChunkSectors = this.comparison.sectors * 2;
    if (this.arbiter !== null) {
      // Return to whole checksum blocks after a read error, because only those can be verified.
      const offset = this.sector % CHECKSUM_BLOCK_SECTORS;
      const blocks = offset > 0 ? 1 : Math.ceil(this.maxChunkSectors / CHECKSUM_BLOCK_SECTORS);
      this.maxChunkSectors = blocks * CHECKSUM_BLOCK_SECTORS - offset;
    }
    this.findings.checkedSectors += this.comparison.sectors;
    if (this.sector < this.lockRequest.end) this.readChunk();
    else this.finish('checked');
  }

  private unlock(): void {
    for (const sector of this.lostSectors.splice(0))
      if (this.sawData) this.mirror.checksums?.listAsBad(sector);
    if (this.isPinned) this.mirror.pendingWrites.unpin(this.region);
    this.isPinned = false;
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

/**
 * Returns the mismatches of a comparison in ascending order, given the ranges in which the legs
 * differ. Each block for which no leg matches the checksum becomes one mismatch as a whole, even if
 * the legs agree there.
 */
function applyChecksums(
  differences: readonly ScrubMismatch[],
  arbiter: Arbiter,
  comparison: LegComparison,
): ScrubMismatch[] {
  const corruptBlocks = new Set(arbiter.listCorruptBlocks());
  const corrupt = [...corruptBlocks].map((block): ScrubMismatch => {
    const sector = block * CHECKSUM_BLOCK_SECTORS;
    const sectors = CHECKSUM_BLOCK_SECTORS;
    const from = sectorsToBytes(sector - comparison.sector);
    const groups = groupLegsByContent(comparison, from, from + sectorsToBytes(sectors));
    if (groups.length > 1 && arbiter.isUndecidable(block))
      return { sector, sectors, groups, isConflict: true, repaired: false };
    return { sector, sectors, groups, noCorrectCopy: true, repaired: false };
  });
  const others = differences.flatMap((mismatch) =>
    splitByCorrectLeg(mismatch, arbiter, comparison.legs, corruptBlocks),
  );
  const merged: ScrubMismatch[] = [];
  for (const mismatch of [...corrupt, ...others].sort((a, b) => a.sector - b.sector))
    appendMismatch(merged, mismatch);
  return merged;
}

function appendMismatch(mismatches: ScrubMismatch[], next: ScrubMismatch): void {
  const last = mismatches.at(-1);
  if (last === undefined || !canMerge(last, next)) mismatches.push(next);
  else mismatches[mismatches.length - 1] = { ...last, sectors: last.sectors + next.sectors };
}

/**
 * Splits a mismatch at the boundaries of checksum blocks, and sets `right` in each part to the slot
 * of the leg that the checksums identify as correct, if any. Leaves out the `skippedBlocks`.
 */
function splitByCorrectLeg(
  mismatch: ScrubMismatch,
  arbiter: Arbiter,
  legs: readonly Leg[],
  skippedBlocks: ReadonlySet<number>,
): ScrubMismatch[] {
  const parts: ScrubMismatch[] = [];
  const end = mismatch.sector + mismatch.sectors;
  for (let sector = mismatch.sector; sector < end;) {
    const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    const sectors = Math.min(end, (block + 1) * CHECKSUM_BLOCK_SECTORS) - sector;
    const right = legs[arbiter.findCorrectLeg(block)]?.slot;
    if (!skippedBlocks.has(block))
      parts.push({ ...mismatch, sector, sectors, ...(right !== undefined && { right }) });
    sector += sectors;
  }
  return parts;
}

/**
 * Returns the ranges in which the readable legs differ, comparing `blockSectors` at a time.
 * Adjacent blocks form one range if the same legs agree with each other.
 */
function findMismatches(comparison: LegComparison, blockSectors: number): ScrubMismatch[] {
  const mismatches: ScrubMismatch[] = [];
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
