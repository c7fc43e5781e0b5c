/*
 * Resyncs one region of a mirror. resync.ts decides which regions to copy.
 *
 * The targets of a copy are the active legs that need the region, or all active legs if the region
 * is inconsistent. A chunk is the part of the region that is copied at once, and a hole is a range
 * that a leg reports as zeros. `RegionCopy.run` has these steps:
 *
 * 1. Lock the whole region, so that no client write can race with the copy (invariant D4).
 * 2. Choose the method (copy-plan.ts) and the targets, and ask the legs for their holes.
 * 3. Transfer one chunk after another:
 *
 *        zero                  `zeroChunk`
 *        copy, rewrite         `copyChunk`
 *        compare               `compareChunk`, and `copyChunk` if a leg cannot be read or is full
 *        compare-and-rewrite   `compareChunk`, and then `copyChunk`
 *
 *    The methods with "rewrite" follow a failed write or flush. A leg may then return data and holes from
 *    its cache that are not on its disk, so even a leg with equal data is written.
 *
 * 4. Record that the targets are current, and unlock the region.
 *
 * If the source cannot read a chunk, another leg takes over and the first leg becomes a target. If
 * no leg can read the chunk, smaller chunks are tried (copy-source.ts). A block that no leg can
 * read is skipped, and the targets keep what they have there. The region is complete once such
 * blocks are in the bad block list (../bad-blocks.ts). copy-targets.ts handles write errors.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import { BioVec } from '../../block/bio.ts';
import { runTaskNow, type Task } from '../../block/task.ts';
import { CHECKSUM_BLOCK_SECTORS, CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';
import { isMediaErrno, isTruncatedErrno, type Leg } from '../legs/leg.ts';
import { sortByRank } from '../region-states.ts';
import type { ResyncContext, Settlement } from '../state.ts';
import { isEqual } from '../background/compare-bytes.ts';
import type { LegComparison } from '../background/compare.ts';
import { CopyIo, type DataChunk } from './copy-io.ts';
import { CopyPlan, type CopyMethod } from './copy-plan.ts';
import { CopySourceSelector, type UnreadableRangeReport } from './copy-source.ts';
import { CopyTargets, type ChunkResult } from './copy-targets.ts';
import { countUnwritten } from '../background/zero-map.ts';

/**
 * The minimum length of a data chunk that ends at a hole. A hole that starts sooner is read like
 * data, to avoid many tiny requests.
 */
const MIN_DATA_CHUNK_SECTORS = 128;
/** The size of one WRITE_ZEROES: 32 MiB, which a slow disk can write within the leg timeout. */
export const ZEROING_SECTORS = 2 ** 16;

/**
 * The result of a copy:
 *
 * - `resynced`: the region is now current on all targets.
 * - `failed`: the region still needs a resync, but an immediate retry would probably fail too.
 * - `again`: a failed write or flush may have undone the copy's work, or bad blocks have to be
 *   confirmed. The copy can be repeated at once.
 */
export type CopyOutcome = 'resynced' | 'failed' | 'again';

interface RegionCopyOwner {
  readonly unreadable: UnreadableRangeReport;
  /**
   * Returns true if the region is inconsistent only because of an unclean stop, so that legs that
   * return equal data need no write.
   */
  canCompare(region: number): boolean;
  /** Returns the size of a chunk's buffer. A comparison needs one such buffer for each leg. */
  getChunkBytes(isComparing: boolean): number;
  /** Reports data that is not durable yet, so that the owner can flush at intervals. */
  onRegionWritten(bytes: number): void;
  /** Called from the event loop when a copy has finished and can be reused. */
  onCopyDone(copy: RegionCopy, outcome: CopyOutcome, method: CopyMethod): void;
}

type CopyState =
  | { readonly phase: 'idle' }
  /** The copy waits for its range lock, or for memory for checksums. */
  | { readonly phase: 'waiting' }
  | Copying
  /** The lock is released, and the owner is about to receive the outcome. */
  | { readonly phase: 'finished' };

interface Copying {
  readonly phase: 'copying';
  readonly plan: CopyPlan;
  readonly targets: CopyTargets;
}

/** Copies one region at a time. The object is reused, so that its buffers are too. */
export class RegionCopy {
  region = 0;
  /**
   * Equals `region`, except that one copy zeroes a whole run of regions that were never written. The
   * run can become shorter during the copy.
   */
  lastRegion = 0;
  startMs = 0;
  /** The sectors that needed no I/O because they are holes on all active legs. */
  skippedSectors = 0;
  private state: CopyState = { phase: 'idle' };
  private readonly mirror: ResyncContext;
  private readonly resync: RegionCopyOwner;
  private readonly io: CopyIo;
  private readonly sources: CopySourceSelector;
  /**
   * Computes checksums from the chunks, and stores them at the end if the copy has seen the data of all
   * in-sync legs. Null if the mirror has no checksums.
   */
  private readonly settlement: Settlement | null;

  constructor(mirror: ResyncContext, resync: RegionCopyOwner) {
    this.mirror = mirror;
    this.resync = resync;
    this.io = new CopyIo(mirror);
    this.sources = new CopySourceSelector(mirror);
    this.settlement = mirror.checksums?.createSettlement() ?? null;
  }

  get isBusy(): boolean {
    return this.state.phase !== 'idle';
  }

  /** The first sector of each block that the last copy could not read. Empty if a leg was disconnected. */
  get unreadableBlocks(): readonly number[] {
    return this.sources.sawDisconnect ? [] : this.sources.skippedBlocks;
  }

  /**
   * Starts copying the region. The owner's `onCopyDone` receives the result. If the region was never
   * written, the copy may cover up to `maxRegions`.
   */
  start(region: number, maxRegions: number): void {
    assert(!this.isBusy, 'started a region copy that is already in use');
    assert(region >= 0 && region < this.mirror.regions, 'the region to copy does not exist');
    this.region = region;
    this.lastRegion = this.findLastUnwritten(maxRegions);
    this.startMs = this.mirror.clock.nowMs();
    this.skippedSectors = 0;
    runTaskNow(this.run(), ({ outcome, method }) => this.resync.onCopyDone(this, outcome, method));
  }

  /**
   * Keeps the copy from recording its region as resynced, because a failed write or flush may have
   * undone its work. A copy that is still waiting has done no work, and is not affected.
   */
  invalidate(): void {
    if (this.state.phase === 'copying') this.state.targets.isInvalidated = true;
  }

  freeBuffers(): void {
    assert(!this.isBusy, 'released the buffer of a copy in flight');
    this.io.freeBuffers();
  }

  private *run(): Task<{ outcome: CopyOutcome; method: CopyMethod }> {
    const { io, startSector } = this;
    this.state = { phase: 'waiting' };
    yield* io.lock(startSector, this.endSector);
    yield* io.waitForChecksumSpace();
    // Clients may have written while the copy waited.
    this.lastRegion = this.findLastUnwritten(this.lastRegion - this.region + 1);

    const copying = this.prepare();
    this.state = copying;
    yield* io.queryHoles(
      this.chooseLegsToQuery(copying),
      startSector,
      this.endSector - startSector,
    );
    const outcome = yield* this.transferRegion(copying);

    this.state = { phase: 'finished' };
    io.unlock();
    // Return to the event loop, so that a series of copies without I/O cannot overflow the stack.
    yield (resume) => this.mirror.loop.defer(resume);
    this.state = { phase: 'idle' };
    return { outcome, method: copying.plan.method };
  }

  private get startSector(): number {
    return this.region * this.mirror.regionSectors;
  }

  private get endSector(): number {
    return Math.min(this.mirror.sectors, (this.lastRegion + 1) * this.mirror.regionSectors);
  }

  /**
   * Returns the last region of the run that one copy can zero, or `region` if there is no such run.
   * Its regions were never written, and are needed by the same resyncing legs and by no other leg.
   */
  private findLastUnwritten(maxRegions: number): number {
    const { mirror, region } = this;
    const { inconsistent } = mirror.regionStates;
    const end = region + countUnwritten(mirror, region, maxRegions);
    let next = region;
    const isAlike = ({ isActive, state, outOfSync, lostWrites }: Leg): boolean => {
      if (!isActive) return true;
      if (lostWrites.test(next)) return false;
      const isTarget = state === 'resyncing' && outOfSync.test(region);
      return isTarget ? outOfSync.test(next) : !outOfSync.test(next);
    };
    while (next < end && !inconsistent.test(next) && mirror.legs.every(isAlike)) next += 1;
    return Math.max(region, next - 1);
  }

  /** Chooses the method, the chunk size and the targets, and resets the helpers for this region. */
  private prepare(): Copying {
    const { mirror, region, io, sources } = this;
    const plan = new CopyPlan({
      isInconsistent: mirror.regionStates.inconsistent.test(region),
      hasLostWrites: mirror.regionStates.hasLostWritesIn(region),
      isNeverWritten: mirror.dirtyLog.readsZeros(region),
      canCompare: this.resync.canCompare(region),
      hasChecksums: mirror.checksums !== null,
    });
    // The checksums may describe another version of the data, so a mismatch must not count as corruption.
    if (plan.mayDifferOnDisk) mirror.checksums?.distrust(region);
    this.settlement?.begin(region);
    io.chunkBytes = this.resync.getChunkBytes(plan.comparesLegs);
    sources.begin(sectorsFloor(io.chunkBytes));
    return { phase: 'copying', plan, targets: new CopyTargets(mirror, io, sources, this, plan) };
  }

  /** Returns the legs whose holes can save the copy some I/O. */
  private chooseLegsToQuery({ plan, targets }: Copying): readonly Leg[] {
    if (this.mirror.legs.every(({ device }) => device?.queryZeroes === undefined)) return [];
    if (plan.method === 'rewrite') return [];
    if (plan.method !== 'copy') return targets.legs;
    const source = this.sources.chooseLeg(this.region, false);
    assert(source !== null, 'I10: the mirror has no in-sync leg');
    return [source];
  }

  /** Transfers all chunks, and records the result unless the copy ends early. */
  private *transferRegion(copying: Copying): Task<CopyOutcome> {
    const { plan, targets } = copying;
    let sector = this.startSector;
    for (;;) {
      if (plan.method === 'compare') sector += this.skipCommonHoles(sector);
      assert(sector <= this.endSector, 'D4: a copy went beyond its region');
      if (sector === this.endSector) return this.finishRegion(copying);

      // `retry` means that the chunk has yet to be zeroed or copied.
      let result = plan.comparesLegs ? yield* this.compareChunk(copying, sector) : 'retry';
      while (result === 'retry') {
        targets.dropInactiveLegs();
        if (targets.legs.length === 0) return failIfUnwritable(targets, 'resynced');
        if (plan.method === 'zero') result = yield* this.zeroChunk(copying, sector);
        else result = yield* this.copyChunk(copying, sector);
      }
      if (result === 'failed') return 'failed';
      assert(result.doneSectors > 0, 'I9: a copy made no progress');
      sector += result.doneSectors;
      this.sources.nextChunk();
    }
  }

  // Zeroing.

  /** Zeroes a chunk on the targets, because a leg that was never in sync may hold arbitrary data. */
  private *zeroChunk({ targets }: Copying, sector: number): Task<ChunkResult> {
    const { mirror, endSector } = this;
    // End the chunk where the snapshot store begins, because the store's space is allocated in advance.
    const end =
      sector < mirror.originSectors ? Math.min(mirror.originSectors, endSector) : endSector;
    const sectors = Math.min(ZEROING_SECTORS, end - sector);
    const chunk = { sector, sectors, data: null, source: null };
    if (this.lastRegion > this.region && !targets.mustAllocate(targets.legs, chunk)) {
      const holeSectors = this.io.holes.countCommonZeroes(targets.legs, sector, end - sector);
      if (holeSectors >= sectors) return targets.skip(holeSectors);
    }
    // Zeroing can be slow, and clients wait for the lock, so later copies get the rest of the run.
    this.lastRegion = mirror.sectorToRegion(sector + sectors - 1);
    return yield* targets.write(targets.legs, chunk);
  }

  // Comparing the in-sync legs.

  /** Returns the most that a chunk at `sector` can cover. A comparison gives each bad block its own chunk. */
  private countRemainingSectors(plan: CopyPlan, sector: number): number {
    const sectors = this.endSector - sector;
    if (!plan.comparesLegs) return sectors;
    const restOfBlock = CHECKSUM_BLOCK_SECTORS - (sector % CHECKSUM_BLOCK_SECTORS);
    return this.mirror.badBlocks.countGoodSectors(sector, sectors) || restOfBlock;
  }

  /** Passes over the sectors that are holes on all active legs, and returns their number. */
  private skipCommonHoles(sector: number): number {
    const legs = this.mirror.legs.filter(({ isActive }) => isActive);
    const holeSectors = this.io.holes.countCommonZeroes(legs, sector, this.endSector - sector);
    this.settlement?.addHole(sector, holeSectors);
    this.skippedSectors += holeSectors;
    return holeSectors;
  }

  /**
   * Reads a chunk from all in-sync legs, repairs the blocks that differ, and writes the whole chunk
   * to the resyncing legs. Returns `retry` if `copyChunk` has to take over.
   */
  private *compareChunk({ plan, targets }: Copying, sector: number): Task<ChunkResult> {
    const { mirror, io } = this;
    const sectors = this.sources.getChunkSectors(this.countRemainingSectors(plan, sector));
    const inSyncLegs = sortByRank(mirror.legs).filter((leg) => leg.state === 'in-sync');
    const comparison = yield* io.readAll(inSyncLegs, sector, sectors);
    yield* io.loadChecksums(sector, sectors);
    // Report a truncated leg now, because `copyChunk` might extend it with a write (invariant I15).
    for (const [i, leg] of inSyncLegs.entries()) {
      const errno = getItem(comparison.errors, i);
      if (isTruncatedErrno(errno)) mirror.legErrors.handleReadError(leg, sector, sectors, errno);
      else if (isMediaErrno(errno)) leg.health.awaitRepair(this.region, errno);
    }
    const isBadBlock = sectors <= CHECKSUM_BLOCK_SECTORS && mirror.badBlocks.overlaps(sector, 1);
    if (isBadBlock && mirror.checksums?.isUndecidable(sector) === true) {
      // The legs may hold conflicting versions, and each stays until the operator chooses. The block needs no
      // checksum, like a hole.
      this.settlement?.addHole(sector, sectors);
      return targets.skip(sectors);
    }
    if (comparison.isOutdated || !comparison.allSucceeded) return 'retry';

    const chunk = this.mergeCopies(comparison);
    const result = yield* targets.repairDifferences(chunk);
    if (result !== 'repaired') return result;
    if (plan.method === 'compare-and-rewrite') return 'retry';

    // The cache may have dropped the checksums during the repair.
    yield* io.loadChecksums(sector, sectors);
    this.settlement?.addData(chunk.data, sector, sectors);
    const resyncingLegs = targets.legs.filter((leg) => leg.state === 'resyncing');
    return yield* targets.write(resyncingLegs, chunk);
  }

  /**
   * Returns the content that all compared legs will get. This is the data of the preferred leg, except for the
   * blocks in which only another leg matches the checksum. If there are such blocks, the chunk has no `source`.
   */
  private mergeCopies(comparison: LegComparison): DataChunk {
    const { sector, sectors } = comparison;
    const index = comparison.chooseSourceIndex();
    const data = comparison.getBuffer(index);
    const chunk = { sector, sectors, data, source: getItem(comparison.legs, index) };
    if (this.settlement === null || comparison.areEqual) return chunk;
    const bytes = sectorsToBytes(sectors);
    const merged = this.io.acquireBuffer();
    merged.set(data.subarray(0, bytes));
    this.settlement.chooseBlocks(comparison, merged);
    return isEqual(merged, data, 0, bytes)
      ? chunk
      : { sector, sectors, data: merged, source: null };
  }

  // Copying from one leg.

  /** Chooses a source, reads a chunk unless it is a hole, and writes the chunk to the targets. */
  private *copyChunk({ plan, targets }: Copying, sector: number): Task<ChunkResult> {
    const { mirror, sources } = this;
    const source = sources.planChunk(
      this.region,
      plan.isInconsistent,
      this.countRemainingSectors(plan, sector),
    );
    if (source === null) return this.handleNoSource(targets, sector);
    // Compute checksums from the source's data only if no other version could contradict that data.
    if (plan.mayDifferOnDisk || !this.isOnlyInSyncLeg(source)) this.settlement?.abandon();
    // In an inconsistent region the source is also a target, so a repair may have filled a hole since
    // the query. Forget the answers of remote legs. A local file is asked again for each chunk.
    if (plan.isInconsistent) this.io.holes.forget();

    const { isHole, sectors } = this.findExtent(source, sector, sources.chunkSectors);
    const trust = source.getTrustLevel(this.region, this.region);
    const isEmpty = isHole && (yield* this.verifyHole(plan, sector, sectors));
    if (source.getTrustLevel(this.region, this.region) < trust) return 'retry';
    if (isEmpty) {
      sources.sawData = true;
      this.settlement?.addHole(sector, sectors);
      const hole = { sector, sectors, data: null, source };
      return yield* targets.write(targets.listRecipients(source), hole);
    }

    const chunk = { sector, sectors, data: this.io.acquireBuffer(), source };
    const status = yield* this.readAndVerify(plan, source, chunk);
    if (status === 'outdated') return 'retry';
    if (status !== ERRNO.OK) {
      sources.exclude(source, status);
      mirror.legErrors.handleReadError(source, sector, sectors, status);
      targets.addFailedSource(source);
      return 'retry';
    }
    // This read shows that the mirror can do without the unreachable legs, so they can be ejected.
    if (sources.sawDisconnect) mirror.legErrors.handleUnreachableLegs(sector, sectors);
    return yield* targets.write(targets.listRecipients(source), chunk);
  }

  /** Returns false if a checksum shows that data belongs in the source's hole, as after a dropped write. */
  private *verifyHole(plan: CopyPlan, sector: number, sectors: number): Task<boolean> {
    const { checksums } = this.mirror;
    if (checksums === null || plan.mayDifferOnDisk) return true;
    if (checksums.countEmptySectors(sector, sectors) === CHECKSUMS_NOT_LOADED)
      yield* this.io.loadChecksums(sector, sectors);
    return checksums.countEmptySectors(sector, sectors) === sectors;
  }

  private isOnlyInSyncLeg(source: Leg): boolean {
    return this.mirror.legs.every((leg) => (leg.state === 'in-sync') === (leg === source));
  }

  /** Returns the hole or the data that starts at `sector` on the source, up to `maxSectors`. */
  private findExtent(
    source: Leg,
    sector: number,
    maxSectors: number,
  ): { isHole: boolean; sectors: number } {
    // A hole at a bad block is not its content, and the damage may reach further than the list says.
    // A region with a bad block is therefore read and verified completely.
    if (this.mirror.badBlocks.overlaps(this.startSector, this.mirror.regionSectors))
      return { isHole: false, sectors: maxSectors };
    const { holes } = this.io;
    const holeSectors = holes.countZeroes(source, sector, maxSectors);
    if (holeSectors > 0) return { isHole: true, sectors: holeSectors };
    // `countZeroes` has left the length of the data in `holes.extent`.
    const dataSectors = Math.max(holes.extent.sectors, MIN_DATA_CHUNK_SECTORS);
    const alignedSectors = Math.ceil(dataSectors / holes.blockSectors) * holes.blockSectors;
    return { isHole: false, sectors: Math.min(alignedSectors, maxSectors) };
  }

  /**
   * Reads the chunk, and returns 0 or an errno. A checksum mismatch is BAD_CHECKSUM, so that corrupt data
   * never overwrites a good copy. Returns `outdated` if the source has failed or gone out of sync
   * since the read began (invariant I7). A region that is inconsistent or has lost writes is not verified,
   * because its checksums may describe another version of the data.
   */
  private *readAndVerify(plan: CopyPlan, source: Leg, chunk: DataChunk): Task<number | 'outdated'> {
    const { mirror, region } = this;
    const { sector, sectors, data } = chunk;
    const trustAtSubmit = source.getTrustLevel(region, region);
    const isOutdated = (): boolean => source.getTrustLevel(region, region) < trustAtSubmit;
    const errno = yield* this.io.read(source, chunk);
    if (errno !== ERRNO.OK) return errno;
    this.sources.sawData = true;
    if (isOutdated()) return 'outdated';

    const { checksums } = mirror;
    if (checksums === null || plan.mayDifferOnDisk) return ERRNO.OK;
    const vecs = [new BioVec(data, 0, sectorsToBytes(sectors))];
    let corruptCount = checksums.countCorruptBlocks(vecs, 0, sector, sectors);
    while (corruptCount === CHECKSUMS_NOT_LOADED) {
      yield* this.io.loadChecksums(sector, sectors);
      if (isOutdated()) return 'outdated';
      corruptCount = checksums.countCorruptBlocks(vecs, 0, sector, sectors);
    }
    if (corruptCount > 0) {
      checksums.recordCorruptBlocks(source);
      return ERRNO.BAD_CHECKSUM;
    }
    this.settlement?.addData(data, sector, sectors);
    mirror.legErrors.recoverBadBlocks(source, sector, sectors);
    return isOutdated() ? 'outdated' : ERRNO.OK;
  }

  /**
   * Handles a chunk for which every leg has been tried. Unless full or unreachable legs are the cause,
   * the chunk has shrunk to one block that no leg can read, which is reported and skipped.
   */
  private handleNoSource(targets: CopyTargets, sector: number): ChunkResult {
    const { sources } = this;
    // After ENOSPC on a target, the copy has tried the opposite direction, with the full leg as the source.
    // Legs that can neither store the chunk nor supply their own are failed, and the others try again.
    if (sources.failNoSpaceLegs()) return 'retry';
    if (sources.sawOnlyDisconnects) return 'failed';
    this.resync.unreadable.add(sector, sources.chunkSectors);
    return sources.skipBadBlock(sector) ? targets.skip(sources.chunkSectors) : 'failed';
  }

  // Recording the result.

  /** Decides the outcome after the last chunk, and updates the bitmaps accordingly. */
  private finishRegion(copying: Copying): CopyOutcome {
    const { mirror } = this;
    const { targets } = copying;
    if (targets.needsFlush) {
      mirror.regionStates.onCopyUnflushed(this.region, this.lastRegion);
      this.resync.onRegionWritten(targets.writtenBytes);
    }
    if (targets.isInvalidated) return failIfUnwritable(targets, 'again');
    const outcome = this.recordSkippedBlocks(targets);
    if (outcome !== 'resynced') return outcome;
    this.markResynced(copying);
    return failIfUnwritable(targets, 'resynced');
  }

  /**
   * Moves the skipped blocks to the bad block list, and returns `resynced` if all are listed. An
   * outage must not pass for bad blocks, so a block is listed only if two copies have
   * skipped it, and some leg has supplied a part of the region. Only a mirror with checksums has that
   * list, because they tell when a listed block is good again.
   */
  private recordSkippedBlocks(targets: CopyTargets): CopyOutcome {
    const { mirror, region } = this;
    const { skippedBlocks, sawData } = this.sources;
    const unlisted = skippedBlocks.filter((sector) => !mirror.badBlocks.overlaps(sector, 1));
    if (unlisted.length === 0) return 'resynced';
    if (targets.unwritableLegs.length > 0) return 'failed';
    const skippedBefore = new Set(mirror.skippedBlocks.get(region));
    const { checksums } = mirror;
    const canList = checksums !== null && sawData;
    for (const sector of unlisted) {
      if (canList && skippedBefore.has(sector) && checksums.listAsBad(sector)) continue;
      mirror.skippedBlocks.set(region, unlisted);
      return canList && skippedBefore.size === 0 ? 'again' : 'failed';
    }
    return 'resynced';
  }

  /** Records that the region is current on the active targets, and out of sync on unwritable legs. */
  private markResynced({ plan, targets }: Copying): void {
    const { mirror } = this;
    const { regionStates } = mirror;
    mirror.skippedBlocks.clearRange(this.region, this.lastRegion);
    if (targets.unwritableLegs.length === 0) this.settlement?.finish();
    if (!targets.needsFlush) regionStates.onCopyDurable(this.region);
    for (const leg of targets.legs) {
      for (let { region } = this; leg.isActive && region <= this.lastRegion; region += 1) {
        regionStates.onCopied(leg, region);
        mirror.checksums?.onRegionRepaired(leg, region);
        if (leg.health.damagedRegion === region) mirror.legErrors.reportRepair(leg);
      }
    }
    if (plan.isInconsistent) regionStates.onLegsEqual(this.region);
    for (const leg of targets.unwritableLegs)
      regionStates.onWriteMissed(leg, this.region, this.lastRegion);
  }
}

/**
 * Returns `failed` instead of `outcome` if a target could be neither written nor ejected, so that the
 * retry is delayed. That leg still needs the region, and immediate retries could fail forever.
 */
function failIfUnwritable({ unwritableLegs }: CopyTargets, outcome: CopyOutcome): CopyOutcome {
  return unwritableLegs.length > 0 ? 'failed' : outcome;
}
