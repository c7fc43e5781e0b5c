/*
 * Resyncs one region of a RAID 1 mirror. resync.ts decides which regions to copy.
 *
 * A chunk is the part of a region that is copied at once.
 *
 * APPROACH
 *
 * The targets are the active legs that need the region, or all active legs if the region is
 * inconsistent. The copy holds an exclusive range lock on the whole region from the first read
 * until the region is unmarked, so that no client write can race with it (invariant D4).
 *
 * Each chunk is read from a source leg, verified against its checksums, and written to the targets.
 * If the source cannot read a chunk, another leg takes over and the first leg becomes a target. If
 * no leg can read the chunk, smaller chunks are tried (copy-source.ts). A block that no leg can
 * read is skipped, and the targets keep what they have there. The region is complete once such
 * blocks are in the bad block list (../bad-blocks.ts), and otherwise stays marked.
 *
 * After an unclean stop, an inconsistent region is almost always identical on the in-sync legs.
 * Such a region is therefore compared, and only the blocks that differ are written. After a failed
 * write or flush everything is written, because the data that a leg returns may not be durable.
 *
 * Regions that were never written need no source. One copy zeroes a whole run of them on resyncing
 * legs, and writes nothing where those legs have holes, so that empty space costs almost nothing.
 *
 * With checksums, every inconsistent region is compared first, and in each block that differs, a
 * leg that matches the checksum wins. If the copy has seen the data of all in-sync legs, it also
 * gives the region current checksums (../checksums/settlement.ts).
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import { BioVec } from '../../block/bio.ts';
import { isEnospcWithoutLoss } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { CHECKSUM_BLOCK_SECTORS, CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual, isZero } from './compare-bytes.ts';
import { CopySourceSelector, type UnreadableRangeReport } from './copy-source.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { isTruncatedErrno, type Leg } from '../legs/leg.ts';
import { LegComparison, type LegComparisonOwner, chooseBackgroundReadFlags } from './compare.ts';
import { RepairWriter, type RepairWriterOwner } from '../scrub/repair.ts';
import type { ResyncContext, ChecksumSpaceWaiter, ChecksumWaiter, Settlement } from '../state.ts';
import {
  failedOnlyForNoSpace,
  isUnsupportedByAnyLeg,
  canRetryAsPlainWrite,
} from '../io/write-errors.ts';
import { countUnwritten, ZeroMap, type ZeroMapOwner } from './zero-map.ts';

const NO_BYTES = new Uint8Array(0);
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
  getChunkBytes(isComparing: boolean): number;
  onRegionWritten(bytes: number): void;
  /** Called from the event loop when a copy has finished and can be reused. */
  onCopyDone(copy: RegionCopy, outcome: CopyOutcome): void;
}

/** The state machine that copies one region. The object is reused for one region after another. */
export class RegionCopy
  implements
    RangeLockOwner,
    DmIoOwner,
    LegComparisonOwner,
    RepairWriterOwner,
    ZeroMapOwner,
    CommitWaiter,
    ChecksumWaiter,
    ChecksumSpaceWaiter,
    Completion
{
  region = 0;
  /** Equals `region`, except for a run of regions that were never written. */
  lastRegion = 0;
  startMs = 0;
  isBusy = false;
  /**
   * Belongs to the superblock update queue. While the copy waits for a superblock write, the queue
   * notes here which change that write must include.
   */
  requiredVersion = 0;
  /**
   * Set by `Resync` if a failed write or flush may have undone the copy's work. The region then
   * stays marked.
   */
  isInvalidated = false;
  /** The sectors that needed no I/O because they are holes on all active legs. */
  skippedSectors = 0;
  private readonly mirror: ResyncContext;
  private readonly resync: RegionCopyOwner;
  private readonly lockRequest = new RangeLockRequest();
  private readonly request = new DmIoRequest();
  private readonly comparison: LegComparison;
  private readonly repairWriter: RepairWriter;
  private readonly zeroMap: ZeroMap;
  private readonly sourceSelector: CopySourceSelector;
  private readonly settlement: Settlement | null;
  /** The legs on which the region will be current after the copy. */
  private targets: Leg[] = [];
  /**
   * The legs to which the current chunk is written. These are normally the targets without the
   * source.
   */
  private chunkTargets: Leg[] = [];
  private buffer: Uint8Array = NO_BYTES;
  /** The data of the current chunk: either `buffer`, or the source leg's buffer in a comparison. */
  private payload: Uint8Array = NO_BYTES;
  private source: Leg | null = null;
  /**
   * The source's trust level when the read was submitted. The level is highest if the leg has a
   * current copy of the region, lower for any other in-sync leg, and lowest otherwise.
   */
  private trustAtSubmit = 0;
  private sector = 0;
  private sectors = 0;
  private chunkBytes = 0;
  /** The bytes of data written to each target, excluding WRITE_ZEROES requests. */
  private writtenBytes = 0;
  private isInconsistent = false;
  private hasLostWrites = false;
  /**
   * True if every chunk so far went to all active legs with FUA, so that the region needs no flush.
   */
  private isDurableOnAll = false;
  /**
   * Former targets that failed a write but could not be ejected, for example because no other leg
   * has some of their data. The copy continues without them.
   */
  private unwritableLegs: readonly Leg[] = [];
  /**
   * True if each chunk is compared across the in-sync legs instead of being written
   * unconditionally.
   */
  private isComparing = false;
  /** True if each chunk is written to all targets even if the comparison finds no difference. */
  private mustRewrite = false;
  private isWriting = false;
  private useWriteZeroes = false;
  /**
   * True if the region has never been written and is known to be all zeros, so that no read is
   * needed.
   */
  isNeverWritten = false;
  /** True if the current chunk is known to be zeros. `payload` then does not hold the chunk. */
  private isZeroChunk = false;
  private hasFailed = false;
  /** True if writing the differences of a comparison failed with ENOSPC on some leg. */
  private repairHitNoSpace = false;
  private outcome: CopyOutcome = 'resynced';

  constructor(mirror: ResyncContext, resync: RegionCopyOwner) {
    this.mirror = mirror;
    this.resync = resync;
    this.comparison = new LegComparison(mirror, this);
    this.repairWriter = new RepairWriter(mirror, this);
    this.settlement = mirror.checksums?.createSettlement() ?? null;
    // With checksums, skip only holes of whole checksum blocks, so that the chunks stay aligned.
    const minHoleSectors = this.settlement === null ? 1 : CHECKSUM_BLOCK_SECTORS;
    this.zeroMap = new ZeroMap(this, mirror.clock, Math.max(minHoleSectors, mirror.blockSectors));
    this.sourceSelector = new CopySourceSelector(mirror);
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = true;
    this.request.owner = this;
  }

  /**
   * Starts copying the region, beginning with the range lock. The owner's `onCopyDone` receives the
   * result. If the region was never written, the copy may cover up to `maxRegions`.
   */
  start(region: number, maxRegions: number): void {
    assert(!this.isBusy, 'started a region copy that is already in use');
    this.isBusy = true;
    this.region = region;
    this.lastRegion = this.findLastUnwritten(maxRegions);
    this.startMs = this.mirror.clock.nowMs();
    this.skippedSectors = 0;
    this.lockRequest.start = region * this.mirror.regionSectors;
    this.lockRequest.end = this.endSector;
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  private get endSector(): number {
    return Math.min(this.mirror.sectors, (this.lastRegion + 1) * this.mirror.regionSectors);
  }

  /** Returns the end of the unwritten regions that the same resyncing legs, and no other legs, need. */
  private findLastUnwritten(maxRegions: number): number {
    const { mirror, region } = this;
    const { inconsistent } = mirror.regionStates;
    const end = region + countUnwritten(mirror, region, maxRegions);
    let next = region;
    const isAlike = ({ isActive, state, outOfSync, lostWrites }: Leg): boolean =>
      !isActive ||
      (!lostWrites.test(next) &&
        outOfSync.test(next) === (state === 'resyncing' && outOfSync.test(region)));
    while (next < end && !inconsistent.test(next) && mirror.legs.every(isAlike)) next += 1;
    return Math.max(region, next - 1);
  }

  freeBuffers(): void {
    assert(!this.isBusy, 'released the buffer of a copy in flight');
    this.buffer = NO_BYTES;
    this.payload = NO_BYTES;
    this.comparison.freeBuffers();
  }

  /**
   * Determines the targets and the method of the copy once the lock is held, asks the legs for
   * their holes (ranges that read as zeros), and starts the first chunk. If the region is
   * inconsistent or has lost writes, its checksums become suspect, because they may not describe
   * the data.
   */
  onRangeGranted(): void {
    if (this.mirror.checksums?.waitForSpace(this) === true) return;
    // Clients may have written while the copy waited for the lock.
    this.lastRegion = this.findLastUnwritten(this.lastRegion - this.region + 1);
    this.sector = this.lockRequest.start;
    this.writtenBytes = 0;
    this.isInvalidated = false;
    this.hasFailed = false;
    this.repairHitNoSpace = false;
    this.unwritableLegs = [];
    this.isInconsistent = this.mirror.regionStates.inconsistent.test(this.region);
    this.hasLostWrites = this.mirror.regionStates.hasLostWritesIn(this.region);
    if (this.isInconsistent || this.hasLostWrites) this.mirror.checksums?.distrust(this.region);
    this.settlement?.begin(this.region);
    this.isNeverWritten = !this.isInconsistent && this.mirror.dirtyLog.readsZeros(this.region);
    this.mustRewrite = !this.isInconsistent || !this.resync.canCompare(this.region);
    this.isComparing = this.isInconsistent && (!this.mustRewrite || this.settlement !== null);
    this.isDurableOnAll = (this.isInconsistent || this.hasLostWrites) && this.mustRewrite;
    // Choose the target legs once, at the start of the copy. A leg that goes out of sync later must
    // not become a target, because it would have missed the earlier chunks.
    this.targets = this.mirror.legs.filter(
      (leg) => leg.isActive && (this.isInconsistent || this.needsRegion(leg)),
    );
    this.chunkBytes = this.resync.getChunkBytes(this.isComparing);
    this.sourceSelector.begin(sectorsFloor(this.chunkBytes));
    if (!this.zeroMap.query(this.listZeroQueryLegs(), this.sector, this.endSector - this.sector))
      this.nextChunk();
  }

  private listZeroQueryLegs(): readonly Leg[] {
    const noneSupportsQuery = this.mirror.legs.every(
      ({ device }) => device?.queryZeroes === undefined,
    );
    if (noneSupportsQuery) return [];
    if (this.isNeverWritten || this.isComparing) return this.targets;
    const source = this.isInconsistent ? null : this.sourceSelector.chooseLeg(this.region, false);
    return source === null ? [] : [source];
  }

  private listInSyncLegs(): Leg[] {
    return this.mirror.legs.filter((leg) => leg.state === 'in-sync');
  }

  onChecksumSpace(): void {
    this.onRangeGranted();
  }

  onZeroMapReady(): void {
    this.nextChunk();
  }

  private nextChunk(): void {
    this.isZeroChunk = false;
    if (this.isComparing) this.compareChunk();
    else this.readChunk();
  }

  private compareChunk(): void {
    const inSyncLegs = this.listInSyncLegs();
    if (this.skipCommonZeroes()) return;
    this.sectors = this.sourceSelector.getChunkSectors(this.endSector - this.sector);
    this.dropAbandonedBuffers();
    this.comparison.start(inSyncLegs, this.sector, this.sectors, this.chunkBytes);
  }

  private skipCommonZeroes(): boolean {
    if (this.mustRewrite) return false;
    const legs = this.mirror.legs.filter(({ isActive }) => isActive);
    const remainingSectors = this.endSector - this.sector;
    const holeSectors = this.zeroMap.countCommonZeroes(legs, this.sector, remainingSectors);
    this.settlement?.addHole(this.sector, holeSectors);
    this.sector += holeSectors;
    this.skippedSectors += holeSectors;
    if (this.sector < this.endSector) return false;
    this.sectors = 0;
    this.finishChunk();
    return true;
  }

  onLegsRead(): void {
    this.withChecksums(() => this.repairDifferences());
  }

  private withChecksums(next: () => void): void {
    const { checksums } = this.mirror;
    if (checksums === null) next();
    else checksums.load(this.sector, this.sectors, { onChecksumsLoaded: next });
  }

  private repairDifferences(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    for (const [i, leg] of legs.entries()) {
      const errno = errors[i] ?? ERRNO.OK;
      if (isTruncatedErrno(errno))
        this.mirror.legErrors.handleReadError(leg, sector, sectors, errno);
    }
    if (this.comparison.isOutdated || !this.comparison.allSucceeded) {
      this.readChunk();
      return;
    }
    const sourceIndex = this.comparison.chooseSourceIndex();
    this.source = legs[sourceIndex] ?? null;
    this.payload = this.comparison.getBuffer(sourceIndex);
    if (this.settlement !== null && !this.comparison.areEqual)
      this.mergeByChecksums(this.settlement);
    this.repairWriter.begin(this.payload, this.sector);
    for (const [i, leg] of legs.entries()) {
      if (leg === this.source || !leg.isActive) continue;
      this.repairWriter.addDifferences(leg, this.comparison.getBuffer(i), this.sectors);
    }
    if (!this.repairWriter.start()) this.onRepairDone();
  }

  /**
   * Replaces the blocks of the payload for which another leg matches the checksum. If there are
   * any, no single leg is the source any more.
   */
  private mergeByChecksums(settlement: Settlement): void {
    const sourceData = this.payload;
    const bytes = sectorsToBytes(this.sectors);
    if (this.buffer.length < this.chunkBytes) this.buffer = this.mirror.allocate(this.chunkBytes);
    this.buffer.set(sourceData.subarray(0, bytes));
    settlement.chooseBlocks(this.comparison, this.buffer);
    if (isEqual(this.buffer, sourceData, 0, bytes)) return;
    this.payload = this.buffer;
    this.source = null;
  }

  /**
   * Handles a failed write of differing blocks, normally with `handleTargetError`. The exception is
   * ENOSPC in a region without lost writes, from a device on which that error cannot mean that
   * cached data was lost. `onRepairDone` then retries the chunk as an ordinary copy.
   */
  onRepairError(leg: Leg, errno: number): void {
    if (!this.hasLostWrites && isEnospcWithoutLoss(leg.device?.limits, errno)) {
      this.repairHitNoSpace = true;
      return;
    }
    if (leg.isActive && !this.handleTargetError(leg, errno, true)) this.hasFailed = true;
  }

  /**
   * Handles a failed write to a target, normally by ejecting the leg, and returns true if the copy
   * can continue. A leg that cannot be ejected is dropped from the targets and added to
   * `unwritableLegs`.
   *
   * Returns false, and keeps the leg as a target, if the leg is still in sync and one of these
   * conditions holds:
   *
   * - The leg is the only target of the chunk.
   * - The region is inconsistent and the leg is not the source, so the in-sync legs would still
   *   differ.
   */
  private handleTargetError(leg: Leg, errno: number, mayBeFlushError: boolean): boolean {
    const wasInvalidated = this.isInvalidated;
    const regions = { first: this.region, last: this.lastRegion };
    if (
      this.mirror.legErrors.handleWriteError(leg, {
        kind: 'resync',
        errno,
        mayBeFlushError,
        regions,
      })
    )
      return true;
    const isRequiredTarget =
      this.chunkTargets.length === 1 || (this.isInconsistent && leg !== this.source);
    if (isRequiredTarget && leg.state === 'in-sync') return false;
    // Drop the unwritable leg from the targets and continue the copy. The region stays marked as
    // out of sync on this leg, but the data written to the other targets is still valid.
    this.isInvalidated = wasInvalidated;
    this.targets = this.targets.filter((target) => target !== leg);
    this.unwritableLegs = [...this.unwritableLegs, leg];
    this.isDurableOnAll = false;
    return true;
  }

  /**
   * Continues after the differing blocks have been written. Records the checksums of the chunk, and
   * writes the whole chunk to the resyncing legs. Neither happens if `onRepairError` has recorded a
   * failure, which ends the copy. After an ENOSPC, or if the chunk must be rewritten, an ordinary
   * copy follows instead.
   */
  onRepairDone(): void {
    if (this.hasFailed) {
      this.finish('failed');
      return;
    }
    if (this.repairHitNoSpace || this.mustRewrite) {
      this.repairHitNoSpace = false;
      this.readChunk();
      return;
    }
    this.withChecksums(() => {
      this.settlement?.addData(this.payload, this.sector, this.sectors);
      this.writeTo(this.targets.filter((leg) => leg.state === 'resyncing'));
    });
  }

  private readChunk(): void {
    this.isZeroChunk = false;
    this.targets = this.targets.filter((leg) => leg.isActive);
    if (this.targets.length === 0) {
      this.finish(this.unwritableLegs.length === 0 ? 'resynced' : 'failed');
      return;
    }
    if (this.isNeverWritten) {
      this.writeZeroChunk();
      return;
    }
    this.source = this.sourceSelector.planChunk(
      this.region,
      this.isInconsistent,
      this.endSector - this.sector,
    );
    this.sectors = this.sourceSelector.chunkSectors;
    const device = this.source?.device ?? null;
    if (this.source === null || device === null) {
      if (this.sourceSelector.failNoSpaceLegs()) {
        this.readChunk();
        return;
      }
      if (this.sourceSelector.sawOnlyDisconnects) this.finish('failed');
      else this.skipBadBlock();
      return;
    }
    this.ensureBuffer();
    if (!this.isOnlyCopy(this.source)) this.settlement?.abandon();
    // In an inconsistent region the source is also a target, so a repair may have filled a hole since
    // the query. Only the legs that report holes without a query remain trustworthy.
    if (this.isInconsistent) this.zeroMap.forget();
    // A hole at a bad block is not its content, and the damage may reach further than the list says.
    // A region with a bad block is therefore read and verified completely.
    const { badBlocks, regionSectors } = this.mirror;
    const usesHoles = !badBlocks.overlaps(this.region * regionSectors, regionSectors);
    const zeroSectors = usesHoles
      ? this.zeroMap.countZeroes(this.source, this.sector, this.sectors)
      : 0;
    if (zeroSectors > 0) {
      this.sourceSelector.sawData = true;
      this.sectors = zeroSectors;
      this.settlement?.addHole(this.sector, zeroSectors);
      this.isZeroChunk = true;
      this.writeTo(this.listChunkTargets(this.source));
      return;
    }
    if (usesHoles) this.trimChunkAtZeroes();
    this.isWriting = false;
    this.request.op = REQ_OP.READ;
    this.request.flags = chooseBackgroundReadFlags(this.mirror, this.region);
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    this.request.addRegion(device, this.sector, this.sectors);
    this.source.beginIo();
    this.trustAtSubmit = this.source.getTrustLevel(this.region, this.region);
    this.mirror.ioClient.submit(this.request);
  }

  /**
   * Returns true if the source's data is final and no other leg could contradict it, so that
   * missing checksums may be computed from that data.
   */
  private isOnlyCopy(source: Leg): boolean {
    if (this.isInconsistent || this.hasLostWrites) return false;
    return this.mirror.legs.every((leg) => (leg.state === 'in-sync') === (leg === source));
  }

  private ensureBuffer(): void {
    this.dropAbandonedBuffers();
    if (this.buffer.length < this.chunkBytes)
      this.buffer = this.mirror.allocate(this.chunkBytes, 'bulk');
    this.payload = this.buffer;
  }

  /**
   * Drops the buffers if a request that timed out may still access them, so that new ones are
   * allocated (invariant D5).
   */
  private dropAbandonedBuffers(): void {
    const isAbandoned = this.repairWriter.consumeAbandonedFlag() || this.request.hasAbandonedIo;
    if (!isAbandoned) return;
    this.comparison.freeBuffers();
    this.buffer = NO_BYTES;
    this.request.hasAbandonedIo = false;
  }

  private trimChunkAtZeroes(): void {
    const { blockSectors } = this.zeroMap;
    const dataSectors = Math.max(this.zeroMap.extent.sectors, MIN_DATA_CHUNK_SECTORS);
    const alignedSectors = Math.ceil(dataSectors / blockSectors) * blockSectors;
    if (alignedSectors < this.sectors) this.sectors = alignedSectors;
  }

  /**
   * Zeroes the next chunk of a never-written region on the targets. This write is needed because a
   * leg that was never in sync may hold arbitrary data.
   */
  private writeZeroChunk(): void {
    const { mirror, sector, targets } = this;
    const end =
      sector < mirror.originSectors
        ? Math.min(mirror.originSectors, this.endSector)
        : this.endSector;
    this.sectors = Math.min(ZEROING_SECTORS, end - sector);
    const usesHoles = this.lastRegion > this.region && !this.mustAllocate(targets);
    const holeSectors = usesHoles
      ? this.zeroMap.countCommonZeroes(targets, sector, end - sector)
      : 0;
    this.source = null;
    if (holeSectors >= this.sectors) {
      this.sectors = holeSectors;
      this.writeTo([]);
      return;
    }
    // Zeroing can be slow, and clients wait for the lock, so later copies get the rest of the run.
    this.lastRegion = mirror.sectorToRegion(sector + this.sectors - 1);
    this.isZeroChunk = true;
    this.writeTo([...targets]);
  }

  /**
   * Reports the current block, which no leg can read, and continues after it. The error has been
   * counted on the sources, and is not the fault of the targets. The copy fails if the source
   * selector gives up on the region.
   */
  private skipBadBlock(): void {
    this.isDurableOnAll = false;
    this.resync.unreadable.add(this.sector, this.sectors);
    if (this.sourceSelector.skipBadBlock(this.sector)) this.finishChunk();
    else this.finish('failed');
  }

  dmIoDone(request: DmIoRequest): void {
    if (this.isWriting) {
      for (const leg of this.chunkTargets) leg.finishIo();
      this.onChunkWritten(request);
    } else {
      this.source?.finishIo();
      if (request.errorBits.isEmpty) this.verifyChunk();
      else this.onChunkRead(request.regions[0]?.error ?? ERRNO.EIO);
    }
  }

  /**
   * Verifies the chunk against its checksums, loading them first if necessary, and continues with
   * `onChunkRead`. A mismatch counts as a read error (EILSEQ), so that corrupt data never
   * overwrites a good copy. Nothing is verified if the region is inconsistent or has lost writes,
   * or if the source has become less trustworthy.
   */
  private verifyChunk(): void {
    const { sector, sectors, payload } = this;
    this.sourceSelector.sawData = true;
    const isTrusted = !this.isInconsistent && !this.hasLostWrites && !this.isSourceOutdated;
    const checksums = isTrusted ? this.mirror.checksums : null;
    const vecs = [new BioVec(payload, 0, sectorsToBytes(sectors))];
    const corruptCount = checksums?.countCorruptBlocks(vecs, 0, sector, sectors) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) {
      checksums?.load(sector, sectors, this);
      return;
    }
    if (corruptCount > 0 && this.source !== null) checksums?.recordCorruptBlocks(this.source);
    if (corruptCount === 0 && isTrusted) this.settlement?.addData(payload, sector, sectors);
    if (corruptCount === 0 && checksums !== null && this.source !== null)
      this.mirror.legErrors.recoverBadBlocks(this.source, sector, sectors);
    this.onChunkRead(corruptCount > 0 ? ERRNO.EILSEQ : ERRNO.OK);
  }

  onChecksumsLoaded(): void {
    this.verifyChunk();
  }

  private onChunkRead(errno: number): void {
    const source = this.source;
    assert(source !== null, 'a region copy without a source');
    if (errno !== ERRNO.OK) {
      this.sourceSelector.exclude(source, errno);
      this.mirror.legErrors.handleReadError(source, this.sector, this.sectors, errno);
      if (!this.targets.includes(source)) this.targets.push(source);
      this.readChunk();
      return;
    }
    if (this.isSourceOutdated) {
      this.readChunk();
      return;
    }
    if (this.sourceSelector.sawDisconnect)
      this.mirror.legErrors.handleUnreachableLegs(this.sector, this.sectors);
    this.writeTo(this.listChunkTargets(source));
  }

  /**
   * True if the source has become less trustworthy since the read was submitted, for example
   * because the leg has failed.
   */
  private get isSourceOutdated(): boolean {
    return (this.source?.getTrustLevel(this.region, this.region) ?? 0) < this.trustAtSubmit;
  }

  private listChunkTargets(source: Leg): Leg[] {
    const isDurableOnSource = !source.lostWrites.test(this.region);
    return this.targets.filter((leg) => leg.isActive && !(isDurableOnSource && leg === source));
  }

  private needsRegion({ outOfSync, lostWrites }: Leg): boolean {
    return outOfSync.test(this.region) || lostWrites.test(this.region);
  }

  private writeTo(legs: Leg[]): void {
    this.chunkTargets = legs;
    if (this.mirror.legs.some((leg) => leg.isActive && !legs.includes(leg)))
      this.isDurableOnAll = false;
    if (legs.length === 0) {
      this.finishChunk();
      return;
    }
    const canZero = legs.every(({ device }) => (device?.limits.maxWriteZeroesSectors ?? 0) > 0);
    this.useWriteZeroes =
      canZero && (this.isZeroChunk || isZero(this.payload, sectorsToBytes(this.sectors)));
    if (this.ensureVotesRevoked()) this.writeChunk();
  }

  /**
   * Keeps copied data from forming a false majority. A scrub can repair a mismatch by a majority
   * vote of the legs. If a corrupt leg A is copied to leg C while leg B keeps its own data, A and C
   * would outvote B. The chunk's targets therefore lose their votes if some in-sync leg is neither
   * the source nor a target. The superblock must record this before the write, so that it survives
   * a crash.
   *
   * Returns true if the write may proceed, or false if the copy now waits for `onCommitted`.
   */
  private ensureVotesRevoked(): boolean {
    const { mirror, source, chunkTargets } = this;
    const coversAllInSyncLegs = this.listInSyncLegs().every(
      (leg) => leg === source || chunkTargets.includes(leg),
    );
    if (coversAllInSyncLegs) return true;
    const voters = chunkTargets.filter(({ hasVote }) => hasVote);
    for (const leg of voters) mirror.scrub.revokeVote(leg);
    if (voters.length > 0) mirror.updateQueue.requestBarrierUpdate();
    if (!mirror.updateQueue.blocksReads) return true;
    mirror.updateQueue.wait(this);
    return false;
  }

  /**
   * Restarts the chunk after the superblock update, because legs may have failed in the meantime.
   * The copy fails if the update failed.
   */
  onCommitted(errno: number): void {
    if (errno === ERRNO.OK) this.readChunk();
    else this.finish('failed');
  }

  private writeChunk(): void {
    this.isWriting = true;
    // Use WRITE_ZEROES where possible, so that the target can keep a hole instead of allocating
    // space.
    this.request.op = this.useWriteZeroes ? REQ_OP.WRITE_ZEROES : REQ_OP.WRITE;
    // Use FUA where a leg may hold different data on disk. Otherwise a power failure could bring
    // that data back after a client has read the new version (invariant I6).
    const hadCorruption = this.chunkTargets.some(({ corruptRegions }) =>
      corruptRegions.test(this.region),
    );
    const needsFua = this.isInconsistent || this.hasLostWrites || hadCorruption;
    this.request.flags = needsFua ? REQ_FLAG.FUA : REQ_FLAG.BACKGROUND;
    if (this.useWriteZeroes) {
      if (this.mustAllocate(this.chunkTargets)) this.request.flags |= REQ_FLAG.NOUNMAP;
      this.request.memory.setNone();
    } else {
      if (this.isZeroChunk) {
        this.sectors = Math.min(this.sectors, sectorsFloor(this.chunkBytes));
        this.ensureBuffer();
        this.buffer.fill(0, 0, sectorsToBytes(this.sectors));
      }
      this.request.memory.setBytes(this.payload, 0);
      this.writtenBytes += sectorsToBytes(this.sectors);
    }
    this.request.clearRegions();
    for (const leg of this.chunkTargets) {
      assert(leg.device !== null, 'an active leg has no device');
      this.request.addRegion(leg.device, this.sector, this.sectors);
      leg.beginIo();
    }
    this.mirror.ioClient.submit(this.request);
  }

  /**
   * Returns true if zeroing the chunk must allocate its space. A file that gets the snapshot store also
   * gets its space, so that copying a chunk is unlikely to fill a filesystem. A repair must not allocate,
   * because a full filesystem may have caused it. Remote legs and disks stay thin, as when the store is created.
   */
  private mustAllocate(legs: readonly Leg[]): boolean {
    const { originSectors, settings } = this.mirror;
    const isInStore = originSectors > 0 && this.sector + this.sectors > originSectors;
    return (
      settings.preallocate === true ||
      (isInStore && !this.isInconsistent && legs.every(isLocalFile))
    );
  }

  private onChunkWritten(request: DmIoRequest): void {
    if (request.errorBits.isEmpty || this.handleWriteErrors(request)) this.finishChunk();
  }

  private finishChunk(): void {
    this.sector += this.sectors;
    if (this.sector < this.endSector) {
      this.sourceSelector.nextChunk();
      this.nextChunk();
      return;
    }
    const { regionStates } = this.mirror;
    if (!this.isDurableOnAll) {
      regionStates.onCopyUnflushed(this.region, this.lastRegion);
      this.mirror.dirtyLog.onUnflushedWrite();
      this.resync.onRegionWritten(this.writtenBytes);
    }
    if (this.isInvalidated) {
      // Do not retry at once after a write error. If the last in-sync leg cannot store two regions,
      // each failed write would invalidate the other region's copy, in an endless loop.
      this.finish(this.unwritableLegs.length === 0 ? 'again' : 'failed');
      return;
    }
    const outcome = this.listSkippedBlocks();
    if (outcome !== 'resynced') {
      this.finish(outcome);
      return;
    }
    this.mirror.skippedBlocks.clearRange(this.region, this.lastRegion);
    if (this.unwritableLegs.length === 0) this.settlement?.finish();
    if (this.isDurableOnAll) regionStates.onCopyDurable(this.region);
    for (const leg of this.targets) {
      for (let { region } = this; leg.isActive && region <= this.lastRegion; region += 1) {
        regionStates.onCopied(leg, region);
        this.mirror.checksums?.onRegionRepaired(leg, region);
        if (leg.health.damagedRegion === region) this.mirror.legErrors.reportRepair(leg);
      }
    }
    if (this.isInconsistent) regionStates.onLegsEqual(this.region);
    for (const leg of this.unwritableLegs)
      regionStates.onWriteMissed(leg, this.region, this.lastRegion);
    // Report a failure if a leg was unwritable, so that the retry is delayed. That leg may be the
    // only readable source, and immediate retries would then fail forever.
    this.finish(this.unwritableLegs.length === 0 ? 'resynced' : 'failed');
  }

  /**
   * Moves the skipped blocks to the bad block list, and returns `resynced` if all are listed. An
   * outage must not pass for bad blocks, so a block is listed only if two consecutive copies have
   * skipped it, and some leg has returned data from the region.
   */
  private listSkippedBlocks(): CopyOutcome {
    const { mirror, region } = this;
    const { skippedBlocks, sawData } = this.sourceSelector;
    const unlisted = skippedBlocks.filter((sector) => !mirror.badBlocks.overlaps(sector, 1));
    if (unlisted.length === 0) return 'resynced';
    if (this.unwritableLegs.length > 0) return 'failed';
    const previous = new Set(mirror.skippedBlocks.get(region));
    const { checksums } = mirror;
    const canList = checksums !== null && sawData;
    if (canList && unlisted.every((sector) => previous.has(sector) && checksums.listAsBad(sector)))
      return 'resynced';
    mirror.skippedBlocks.set(region, unlisted);
    return canList && previous.size === 0 ? 'again' : 'failed';
  }

  private handleWriteErrors(request: DmIoRequest): boolean {
    if (this.useWriteZeroes && isUnsupportedByAnyLeg(request)) {
      // Handle all other errors before retrying as a plain write, because a device reports a failed
      // cache flush only once.
      if (!this.handleTargetErrors(request, canRetryAsPlainWrite)) return false;
      this.useWriteZeroes = false;
      this.chunkTargets = this.chunkTargets.filter(
        (leg) => leg.isActive && !this.unwritableLegs.includes(leg),
      );
      if (this.chunkTargets.length === 0) return true;
      this.writeChunk();
      return false;
    }
    return this.tryReverseDirection(request)
      ? false
      : this.handleTargetErrors(request, () => false);
  }

  private handleTargetErrors(
    request: DmIoRequest,
    isIgnored: (leg: Leg, errno: number) => boolean,
  ): boolean {
    for (const [i, leg] of this.chunkTargets.entries()) {
      const errno = request.regions[i]?.error ?? ERRNO.EIO;
      if (!request.errorBits.test(i) || !leg.isActive || isIgnored(leg, errno)) continue;
      const isSync = (request.flags & REQ_FLAG.FUA) !== 0;
      if (this.handleTargetError(leg, errno, isSync)) continue;
      this.finish('failed');
      return false;
    }
    return true;
  }

  /**
   * Handles a write that failed only with ENOSPC, and only on in-sync legs, by choosing another
   * source. This applies only to an inconsistent region without lost writes. The data of any
   * in-sync leg is valid there, so a leg that has no space for the source's data can supply its own
   * instead. If all legs have been tried, the chunk is halved, down to one block. Returns true if
   * the chunk has been restarted.
   */
  private tryReverseDirection(request: DmIoRequest): boolean {
    if (!this.isInconsistent || this.hasLostWrites || this.source === null) return false;
    if (!failedOnlyForNoSpace(request, this.chunkTargets)) return false;
    const failedLegs = this.chunkTargets.filter((_, i) => request.errorBits.test(i));
    if (failedLegs.some(({ state }) => state !== 'in-sync')) return false;
    this.sourceSelector.exclude(this.source, ERRNO.ENOSPC);
    this.sourceSelector.addNoSpaceLegs(failedLegs);
    if (this.sourceSelector.chooseLeg(this.region, true) === null) {
      if (this.sectors <= this.mirror.blockSectors) return false;
      this.sourceSelector.halveChunk(this.sectors);
    }
    this.readChunk();
    return true;
  }

  private finish(outcome: CopyOutcome): void {
    this.outcome = outcome;
    this.source = null;
    this.mirror.rangeLock.release(this.lockRequest);
    this.mirror.loop.defer(this);
  }

  /**
   * Reports the outcome. This runs from the event loop, so that a series of copies that fail
   * without I/O cannot overflow the stack.
   */
  complete(): void {
    this.isBusy = false;
    this.resync.onCopyDone(this, this.outcome);
  }
}

function isLocalFile({ device }: Leg): boolean {
  return device?.remote === undefined && device?.limits.isDisk !== true;
}
