import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import { BioVec } from '../../block/bio.ts';
import { isWriteOnlyEnospc } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isZero } from './compare-bytes.ts';
import { CopySourceSelector } from './copy-source.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { isTruncatedErrno, type Leg } from '../legs/leg.ts';
import { LegComparison, type LegComparisonOwner } from './compare.ts';
import { RepairWriter, type RepairWriterOwner } from '../scrub/repair.ts';
import type { Mirror, ChecksumWaiter } from '../state.ts';
import type { UnreadableRangeReport } from './unreadable-report.ts';
import {
  failedOnlyForNoSpace,
  isUnsupportedByAnyLeg,
  canRetryAsPlainWrite,
} from '../io/write-errors.ts';
import { ZeroMap, type ZeroMapOwner } from './zero-map.ts';

const NO_BYTES = new Uint8Array(0);
/** Zeros between data are not worth a piece of their own below this. */
const MIN_DATA_CHUNK_SECTORS = 128;

/** `again`: while the copy went on the region became doubtful anew. */
export type CopyOutcome = 'healed' | 'failed' | 'again';

/** Who has regions copied. */
interface RegionCopyOwner {
  /** What nobody could read. */
  readonly unreadable: UnreadableRangeReport;
  hasLostWritesIn(region: number): boolean;
  /** In doubt for nothing worse than an unclean stop: where members show the same, they are the same. */
  canCompare(region: number): boolean;
  getChunkBytes(isComparing: boolean): number;
  /** A region has been written, so many bytes of data, and is not flushed. */
  onRegionWritten(bytes: number): void;
  /** A copy has ended. */
  onCopyDone(copy: RegionCopy, outcome: CopyOutcome): void;
}

/**
 * Makes one region equal on all active legs that lack it; on all legs if it is in doubt. The claim is
 * exclusive and covers the whole region to the end, so a bit is cleared only for a copy that no write
 * could race with (D4, I8).
 *
 * It goes piece by piece. Where the source cannot read a piece, another leg is the source of that
 * piece and the first one gets it written; where none can, a shorter piece is tried, down to a block. One that nobody
 * can read is left out: the region stays marked, but no leg is the only copy of what lies beside it.
 *
 * A region in doubt because of an unclean stop is nearly always the same on all members: it is read
 * from all of them, and only blocks that differ from one member's are written. After a failed
 * write or flush that would not do: what a leg shows may not be what it will keep. There all is written.
 */
export class RegionCopy
  implements
    RangeLockOwner,
    DmIoOwner,
    LegComparisonOwner,
    RepairWriterOwner,
    ZeroMapOwner,
    CommitWaiter,
    ChecksumWaiter,
    Completion
{
  region = 0;
  isBusy = false;
  requiredVersion = 0;
  /** What it has written so far may not be what is wanted any more. */
  isInvalidated = false;
  private readonly mirror: Mirror;
  private readonly resync: RegionCopyOwner;
  private readonly lockRequest = new RangeLockRequest();
  private readonly request = new DmIoRequest();
  private readonly comparison: LegComparison;
  private readonly repairWriter: RepairWriter;
  private readonly zeroMap: ZeroMap;
  private readonly sourceSelector: CopySourceSelector;
  /** Legs whose region will be good: each piece is written to them, but for its source. */
  private targets: Leg[] = [];
  /** The targets of the piece under way. */
  private chunkTargets: Leg[] = [];
  private buffer: Uint8Array = NO_BYTES;
  /** The bytes of the piece: the buffer, or one member's in a comparison. */
  private payload: Uint8Array = NO_BYTES;
  private source: Leg | null = null;
  /** How far the source's word went when it was asked. */
  private trustAtSubmit = 0;
  private sector = 0;
  private sectors = 0;
  private chunkBytes = 0;
  /** Of data, to each leg that lacks the region; zeros cost nothing. */
  private writtenBytes = 0;
  private isInconsistent = false;
  /** Some member may not keep what it shows of the region. */
  private hasLostWrites = false;
  /** All that was written so far went to every leg there is, with FUA. */
  private isDurableOnAll = false;
  /** They stay, but could not be written: others have the region now. */
  private unwritableLegs: readonly Leg[] = [];
  /** Pieces are compared before they are written. */
  private isComparing = false;
  private isWriting = false;
  private useWriteZeroes = false;
  /** Nobody has ever written there, and every member reads zeros: there is nothing to read. */
  private isNeverWritten = false;
  private hasFailed = false;
  /** A member had none for what it was to be given in a comparison. */
  private repairHitNoSpace = false;
  private outcome: CopyOutcome = 'healed';

  constructor(mirror: Mirror, resync: RegionCopyOwner) {
    this.mirror = mirror;
    this.resync = resync;
    this.comparison = new LegComparison(mirror, this);
    this.repairWriter = new RepairWriter(mirror, this);
    this.zeroMap = new ZeroMap(this, mirror.blockSectors);
    this.sourceSelector = new CopySourceSelector(mirror);
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = true;
    this.request.owner = this;
  }

  start(region: number): void {
    assert(!this.isBusy, 'started a region copy that is already in use');
    this.isBusy = true;
    this.region = region;
    this.lockRequest.start = region * this.mirror.regionSectors;
    this.lockRequest.end = this.lockRequest.start + this.mirror.getRegionSectors(region);
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  /** Lets the memory go. */
  freeBuffers(): void {
    assert(!this.isBusy, 'released the buffer of a copy in flight');
    this.buffer = NO_BYTES;
    this.payload = NO_BYTES;
    this.comparison.freeBuffers();
  }

  onRangeGranted(): void {
    this.sector = this.lockRequest.start;
    this.writtenBytes = 0;
    this.isInvalidated = false;
    this.hasFailed = false;
    this.repairHitNoSpace = false;
    this.unwritableLegs = [];
    this.isInconsistent = this.mirror.inconsistent.test(this.region);
    this.hasLostWrites = this.resync.hasLostWritesIn(this.region);
    if (this.isInconsistent || this.hasLostWrites)
      this.mirror.checksums?.invalidateRegion(this.region);
    this.isNeverWritten = !this.isInconsistent && this.mirror.dirtyLog.readsZeros(this.region);
    this.isComparing = this.isInconsistent && this.resync.canCompare(this.region);
    this.isDurableOnAll = (this.isInconsistent || this.hasLostWrites) && !this.isComparing;
    // Fixed for the whole copy: a leg that is marked meanwhile lacks the pieces before.
    this.targets = this.mirror.legs.filter(
      (leg) => leg.isActive && (this.isInconsistent || this.needsRegion(leg)),
    );
    this.chunkBytes = this.resync.getChunkBytes(this.isComparing);
    this.sourceSelector.begin(sectorsFloor(this.chunkBytes));
    const { start, end } = this.lockRequest;
    if (!this.zeroMap.query(this.listZeroQueryLegs(), start, end - start)) this.nextChunk();
  }

  /** Whose zeros are of interest: the likely source's, or all that are to be compared. */
  private listZeroQueryLegs(): readonly Leg[] {
    const noneSupportsQuery = this.mirror.legs.every(
      ({ device }) => device?.queryZeroes === undefined,
    );
    if (noneSupportsQuery || this.isNeverWritten) return [];
    if (this.isComparing) return this.listInSyncLegs();
    const source = this.sourceSelector.chooseLeg(this.region, this.isInconsistent);
    return source === null ? [] : [source];
  }

  private listInSyncLegs(): Leg[] {
    return this.mirror.legs.filter((leg) => leg.state === 'in-sync');
  }

  onZeroMapReady(): void {
    this.nextChunk();
  }

  private nextChunk(): void {
    if (this.isComparing) this.compareChunk();
    else this.readChunk();
  }

  private compareChunk(): void {
    const inSyncLegs = this.listInSyncLegs();
    if (this.skipCommonZeroes(inSyncLegs)) return;
    this.sectors = this.sourceSelector.getChunkSectors(this.lockRequest.end - this.sector);
    this.dropAbandonedBuffers();
    this.comparison.start(inSyncLegs, this.sector, this.sectors, this.chunkBytes);
  }

  /** Where all members show zeros they are equal unread. True: so is all the rest of the region. */
  private skipCommonZeroes(inSyncLegs: readonly Leg[]): boolean {
    if (this.targets.some((leg) => leg.state === 'resyncing')) return false;
    const remainingSectors = this.lockRequest.end - this.sector;
    this.sector += this.zeroMap.countCommonZeroes(inSyncLegs, this.sector, remainingSectors);
    if (this.sector < this.lockRequest.end) return false;
    this.sectors = 0;
    this.finishChunk();
    return true;
  }

  /** All members have been read: the bytes of one are the truth from now on. */
  onLegsRead(): void {
    const { legs, errors, sector, sectors } = this.comparison;
    for (const [i, leg] of legs.entries()) {
      const errno = errors[i] ?? ERRNO.OK;
      if (isTruncatedErrno(errno))
        this.mirror.legErrors.handleReadError(leg, sector, sectors, errno);
    }
    if (this.comparison.isOutdated || !this.comparison.allSucceeded) {
      // Somebody cannot be compared here: it is read from one, and written to all others.
      this.readChunk();
      return;
    }
    const sourceIndex = this.comparison.chooseSourceIndex();
    this.source = legs[sourceIndex] ?? null;
    this.payload = this.comparison.getBuffer(sourceIndex);
    this.repairWriter.begin(this.payload, this.sector);
    for (const [i, leg] of legs.entries()) {
      if (i === sourceIndex || !leg.isActive) continue;
      this.repairWriter.addDifferences(leg, this.comparison.getBuffer(i), this.sectors);
    }
    if (!this.repairWriter.start()) this.onRepairDone();
  }

  onRepairError(leg: Leg, errno: number): void {
    if (!this.hasLostWrites && isWriteOnlyEnospc(leg.device?.limits, errno)) {
      this.repairHitNoSpace = true;
      return;
    }
    if (leg.isActive && !this.handleTargetError(leg, errno, true)) this.hasFailed = true;
  }

  /** False: it stays a member, so the region cannot be made equal. */
  private handleTargetError(leg: Leg, errno: number, mayBeFlushError: boolean): boolean {
    const wasInvalidated = this.isInvalidated;
    const regions = { first: this.region, last: this.region };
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
    // Its region stays marked; what the others got is good all the same.
    this.isInvalidated = wasInvalidated;
    this.targets = this.targets.filter((target) => target !== leg);
    this.unwritableLegs = [...this.unwritableLegs, leg];
    this.isDurableOnAll = false;
    return true;
  }

  /** What is left of the piece: legs that join, which get all of it. */
  onRepairDone(): void {
    if (this.hasFailed) {
      this.finish('failed');
      return;
    }
    if (this.repairHitNoSpace) {
      this.repairHitNoSpace = false;
      this.readChunk();
      return;
    }
    this.mirror.checksums?.learnFromComparison(this.comparison);
    this.writeTo(this.targets.filter((leg) => leg.state === 'resyncing'));
  }

  private readChunk(): void {
    this.targets = this.targets.filter((leg) => leg.isActive);
    if (this.targets.length === 0) {
      this.finish(this.unwritableLegs.length === 0 ? 'healed' : 'failed');
      return;
    }
    if (this.isNeverWritten) {
      this.writeZeroChunk();
      return;
    }
    this.source = this.sourceSelector.planChunk(
      this.region,
      this.isInconsistent,
      this.lockRequest.end - this.sector,
    );
    this.sectors = this.sourceSelector.chunkSectors;
    const device = this.source?.device ?? null;
    if (this.source === null || device === null) {
      if (this.sourceSelector.failNoSpaceLegs()) {
        this.readChunk();
        return;
      }
      if (this.sourceSelector.areAllUnreachable) this.finish('failed');
      else this.skipBadBlock();
      return;
    }
    this.ensureBuffer();
    const zeroSectors = this.zeroMap.countZeroes(this.source, this.sector, this.sectors);
    if (zeroSectors > 0) {
      this.sectors = zeroSectors;
      this.buffer.fill(0, 0, sectorsToBytes(zeroSectors));
      this.writeTo(this.listChunkTargets(this.source));
      return;
    }
    this.trimChunkAtZeroes();
    this.isWriting = false;
    this.request.op = REQ_OP.READ;
    this.request.flags = REQ_FLAG.NONE;
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    this.request.addRegion(device, this.source.startSector + this.sector, this.sectors);
    this.source.beginIo();
    this.trustAtSubmit = this.source.getTrustLevel(this.region, this.region);
    this.mirror.ioClient.submit(this.request);
  }

  private ensureBuffer(): void {
    this.dropAbandonedBuffers();
    if (this.buffer.length < this.chunkBytes) this.buffer = this.mirror.allocate(this.chunkBytes);
    this.payload = this.buffer;
  }

  /** Memory that a device may still use which was given up on is left to it. */
  private dropAbandonedBuffers(): void {
    const isAbandoned = this.repairWriter.consumeAbandonedFlag() || this.request.hasAbandonedIo;
    if (!isAbandoned) return;
    this.comparison.freeBuffers();
    this.buffer = NO_BYTES;
    this.request.hasAbandonedIo = false;
  }

  /** Zeros begin before the piece ends, as the zero map has just said: they are the next piece. */
  private trimChunkAtZeroes(): void {
    const { blockSectors } = this.mirror;
    const dataSectors = Math.max(this.zeroMap.extent.sectors, MIN_DATA_CHUNK_SECTORS);
    const alignedSectors = Math.ceil(dataSectors / blockSectors) * blockSectors;
    if (alignedSectors < this.sectors) this.sectors = alignedSectors;
  }

  /** As a hole was read. A leg that was never in sync may hold anything there, so it is told. */
  private writeZeroChunk(): void {
    this.sectors = this.sourceSelector.getChunkSectors(this.lockRequest.end - this.sector);
    this.ensureBuffer();
    this.buffer.fill(0, 0, sectorsToBytes(this.sectors));
    this.source = null;
    this.writeTo([...this.targets]);
  }

  /** Nobody can read this block. */
  private skipBadBlock(): void {
    if (this.sourceSelector.badBlocks.length === 0)
      for (const leg of this.targets) leg.recordError('resync', ERRNO.EIO);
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

  /** What disagrees with its checksum is not copied: it would take the place of what is right. */
  private verifyChunk(): void {
    const { sector, sectors, payload } = this;
    const isTrusted = !this.isInconsistent && !this.hasLostWrites && !this.isSourceOutdated;
    const checksums = isTrusted ? this.mirror.checksums : null;
    const vecs = [new BioVec(payload, 0, sectorsToBytes(sectors))];
    const corruptCount = checksums?.countCorruptBlocks(vecs, 0, sector, sectors) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) {
      checksums?.load(sector, sectors, this);
      return;
    }
    if (corruptCount > 0 && this.source !== null) checksums?.recordCorruptBlocks(this.source);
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

  /** The source is not as good as when it was asked. */
  private get isSourceOutdated(): boolean {
    return (this.source?.getTrustLevel(this.region, this.region) ?? 0) < this.trustAtSubmit;
  }

  /** Who is given a piece of the source: the source too, where it may not keep what it shows. */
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
    this.useWriteZeroes = canZero && isZero(this.payload, sectorsToBytes(this.sectors));
    if (this.ensureVotesRevoked()) this.writeChunk();
  }

  /**
   * Where some member keeps what it has, those that are written to are no witnesses any more: a scrub must not take
   * them for a majority, nor after a crash. False: that is being recorded.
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

  /** Legs may have left meanwhile: the piece begins anew. */
  onCommitted(errno: number): void {
    if (errno === ERRNO.OK) this.readChunk();
    else this.finish('failed');
  }

  private writeChunk(): void {
    this.isWriting = true;
    // A hole stays a hole: zeros are not written where they can be asked for.
    this.request.op = this.useWriteZeroes ? REQ_OP.WRITE_ZEROES : REQ_OP.WRITE;
    // What is read once must be what a power cut leaves on every member (I6), also on one that had other bytes.
    const hadCorruption = this.chunkTargets.some(({ corruptRegions }) =>
      corruptRegions.test(this.region),
    );
    const needsFua = this.isInconsistent || this.hasLostWrites || hadCorruption;
    this.request.flags = needsFua ? REQ_FLAG.FUA : REQ_FLAG.BACKGROUND;
    if (this.useWriteZeroes) {
      this.request.memory.setNone();
    } else {
      this.request.memory.setBytes(this.payload, 0);
      this.writtenBytes += sectorsToBytes(this.sectors);
    }
    this.request.clearRegions();
    for (const leg of this.chunkTargets) {
      assert(leg.device !== null, 'an active leg has no device');
      this.request.addRegion(leg.device, leg.startSector + this.sector, this.sectors);
      leg.beginIo();
    }
    this.mirror.ioClient.submit(this.request);
  }

  private onChunkWritten(request: DmIoRequest): void {
    if (request.errorBits.isEmpty || this.handleWriteErrors(request)) this.finishChunk();
  }

  private finishChunk(): void {
    this.sector += this.sectors;
    if (this.sector < this.lockRequest.end) {
      this.sourceSelector.nextChunk();
      this.nextChunk();
      return;
    }
    if (!this.isDurableOnAll) {
      this.mirror.markUnflushed(this.region, this.region);
      this.resync.onRegionWritten(this.writtenBytes);
    }
    if (this.isInvalidated) {
      // Two that the last member cannot keep would spoil each other for ever.
      this.finish(this.unwritableLegs.length === 0 ? 'again' : 'failed');
      return;
    }
    if (this.sourceSelector.badBlocks.length > 0) {
      if (this.unwritableLegs.length === 0)
        this.mirror.badBlocks.set(this.region, this.sourceSelector.badBlocks);
      this.finish('failed');
      return;
    }
    this.mirror.badBlocks.clearRange(this.region, this.region);
    // The next flush that fails loses nothing of it.
    if (this.isDurableOnAll) this.mirror.clearUnflushed(this.region);
    for (const leg of this.targets) {
      if (!leg.isActive) continue;
      leg.outOfSync.clear(this.region);
      leg.lostWrites.clear(this.region);
      leg.corruptRegions.clear(this.region);
      this.mirror.checksums?.onRegionRepaired(leg, this.region);
    }
    if (this.isInconsistent) this.mirror.inconsistent.clear(this.region);
    for (const { outOfSync } of this.unwritableLegs) outOfSync.setRange(this.region, this.region);
    // Not at once again: where the others cannot read it, such a leg is the source, and would fail for ever.
    this.finish(this.unwritableLegs.length === 0 ? 'healed' : 'failed');
  }

  /** True: go on with the legs that are left. */
  private handleWriteErrors(request: DmIoRequest): boolean {
    if (this.useWriteZeroes && isUnsupportedByAnyLeg(request)) {
      // An error may be that of a sync, and those do not come twice.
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

  /** Puts out who has failed, but for those whose error is excused. True: go on with the legs that are left. */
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
   * In doubt what any member holds is right, so where one has no room for what the source holds, it is
   * the source instead: block by block, if it must be. True: the piece begins anew.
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

  /** From the loop, so that regions nobody can read do not pile up on the stack. */
  complete(): void {
    this.isBusy = false;
    this.resync.onCopyDone(this, this.outcome);
  }
}
