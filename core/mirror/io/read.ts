import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import type { Mirror, ChecksumWaiter } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS, CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';

/**
 * One read on its way.
 *
 *   claim the range, shared -> regions in doubt are settled first -> one leg that is good for the
 *   range -> error: the next leg; none left: a shorter piece, down to a block -> the record of who
 *   is in sync is durable -> end
 *
 * The claim keeps writes to the range out meanwhile, so that a read never sees one leg with a write
 * and a later read another leg without it (I2).
 */
export class MirrorRead implements RangeLockOwner, DmIoOwner, CommitWaiter, ChecksumWaiter {
  requiredVersion = 0;
  firstRegion = 0;
  lastRegion = 0;
  readonly lockRequest = new RangeLockRequest();
  private readonly request = new DmIoRequest();
  private readonly mirror: Mirror;
  private bio: Bio | null = null;
  private leg: Leg | null = null;
  /** How far the leg's word went when it was asked. */
  private trustAtSubmit = 0;
  /** One flag a slot: that leg failed this piece already. */
  private readonly tried: Uint8Array;
  private hasTried = false;
  private doneSectors = 0;
  /** Sectors of the piece under way. */
  private chunkSectors = 0;
  /** Longest piece to try: it shrinks where no leg can read a longer one. */
  private maxChunkSectors = 0;
  private error = 0;
  /** It has shown a piece that waits for checksums. */
  private unverifiedLeg: Leg | null = null;
  /** Some piece was shorter than what has a checksum. */
  private hasPartialBlocks = false;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
    this.tried = new Uint8Array(MAX_LEGS);
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = false;
    this.request.owner = this;
    this.request.op = REQ_OP.READ;
  }

  start(bio: Bio): void {
    assert(this.bio === null, 'started a mirror read that is already in use');
    this.bio = bio;
    this.request.hasAbandonedIo = false;
    this.rewind(bio);
    this.firstRegion = this.mirror.sectorToRegion(bio.sector);
    this.lastRegion = this.mirror.sectorToRegion(bio.sector + bio.sectors - 1);
    this.lockRequest.start = bio.sector;
    this.lockRequest.end = bio.sector + bio.sectors;
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  private rewind(bio: Bio): void {
    this.doneSectors = 0;
    this.maxChunkSectors = bio.sectors;
    this.error = 0;
    this.hasPartialBlocks = false;
    this.resetTried();
  }

  /** `fill` leaves compiled code, and nearly no read has anything to forget. */
  private resetTried(): void {
    if (this.hasTried) this.tried.fill(0);
    this.hasTried = false;
  }

  onRangeGranted(): void {
    if (this.mirror.inconsistent.anyInRange(this.firstRegion, this.lastRegion)) {
      // A settling copy needs the range for itself; `settled` comes back here.
      this.mirror.rangeLock.release(this.lockRequest);
      this.mirror.resync.resyncOnDemand(this);
    } else if (!this.submitChunk()) {
      this.completeDeferred();
    }
  }

  /** From the resync: no region of the range is in doubt any more, or (errno) one cannot be settled. */
  onResynced(errno: number): void {
    this.error = errno;
    if (errno !== 0) this.completeDeferred();
    else if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  /** Sends the next piece. False: no leg can answer, `error` says why. */
  private submitChunk(): boolean {
    const bio = this.bio;
    assert(bio !== null, 'a mirror read without a bio');
    const sector = bio.sector + this.doneSectors;
    const leg = this.planChunk(sector, bio.sectors - this.doneSectors);
    if (leg === null || leg.device === null) {
      if (this.error === 0) this.error = ERRNO.EIO;
      return false;
    }
    this.leg = leg;
    this.trustAtSubmit = this.getChunkTrust(leg, sector);
    leg.pendingReads += 1;
    leg.beginIo();
    this.request.flags = bio.flags;
    this.request.bufferRef = bio.bufferRef;
    this.request.clearRegions();
    this.request.addRegion(
      leg.device,
      leg.startSector + sector,
      this.chunkSectors,
      this.doneSectors,
    );
    this.request.memory.setVecs(bio.vecs, bio.vecCount);
    this.mirror.ioClient.submit(this.request);
    return true;
  }

  /** Chooses the leg and the length of the next piece; null: not even a block can be read. */
  private planChunk(sector: number, remainingSectors: number): Leg | null {
    const mirror = this.mirror;
    for (;;) {
      this.chunkSectors =
        remainingSectors < this.maxChunkSectors ? remainingSectors : this.maxChunkSectors;
      const first = mirror.sectorToRegion(sector);
      const last = mirror.sectorToRegion(sector + this.chunkSectors - 1);
      // A member whose bit is set holds the truth too, but failed to read some of the region.
      const leg =
        mirror.chooseReadLeg(first, last, this.tried) ??
        (first === last ? mirror.chooseFallbackLeg(this.tried) : null);
      if (leg !== null) return leg;
      if (this.chunkSectors <= mirror.blockSectors) return null;
      this.resetTried();
      if (first !== last) this.maxChunkSectors = mirror.sectorsToRegionEnd(sector);
      else this.maxChunkSectors = mirror.halveLength(this.chunkSectors);
    }
  }

  dmIoDone(request: DmIoRequest): void {
    const leg = this.leg;
    const bio = this.bio;
    assert(leg !== null && bio !== null, 'a mirror read completed twice');
    leg.pendingReads -= 1;
    leg.finishIo();
    this.leg = null;
    if (request.hasAbandonedIo) {
      // The client's memory may be written any time: who owns it asks again with other memory.
      this.error = ERRNO.ETIMEDOUT;
      this.completeInline();
      return;
    }
    this.onChunkRead(leg, request.errorBits.isEmpty ? ERRNO.OK : request.regions[0]!.error);
  }

  private onChunkRead(leg: Leg, errno: number): void {
    const { bio } = this;
    assert(bio !== null, 'a partial read has no bio');
    if (this.mirror.inconsistent.anyInRange(this.firstRegion, this.lastRegion)) {
      // Since it was asked: another leg may say something else.
      this.rewind(bio);
      this.onRangeGranted();
      return;
    }
    const sector = bio.sector + this.doneSectors;
    const isTrusted = errno === ERRNO.OK && this.getChunkTrust(leg, sector) >= this.trustAtSubmit;
    const verifier = isTrusted ? this.mirror.readVerifier : null;
    const corruptCount =
      verifier?.countCorruptBlocks(
        bio.vecs,
        sectorsToBytes(this.doneSectors),
        sector,
        this.chunkSectors,
      ) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) {
      this.unverifiedLeg = leg;
      verifier?.load(sector, this.chunkSectors, this);
      return;
    }
    const readErrno = corruptCount > 0 ? ERRNO.EILSEQ : errno;
    if (readErrno !== ERRNO.OK) {
      this.error = readErrno;
      this.tried[leg.slot] = 1;
      this.hasTried = true;
      if (verifier !== null && corruptCount > 0) {
        verifier.recordCorruptBlocks(leg);
        this.mirror.legErrors.handleReadError(
          leg,
          verifier.firstCorruptSector,
          CHECKSUM_BLOCK_SECTORS,
          readErrno,
        );
      } else this.mirror.legErrors.handleReadError(leg, sector, this.chunkSectors, readErrno);
    } else if (isTrusted) {
      if (this.mirror.badBlocks.count > 0)
        this.mirror.legErrors.retryBadBlocks(sector, this.chunkSectors);
      if (this.error !== 0) this.mirror.legErrors.handleUnreachableLegs(sector, this.chunkSectors);
      if (this.chunkSectors < CHECKSUM_BLOCK_SECTORS) this.hasPartialBlocks = true;
      this.doneSectors += this.chunkSectors;
      this.error = 0;
      this.maxChunkSectors = bio.sectors;
      this.resetTried();
    }
    if (this.doneSectors < bio.sectors && this.submitChunk()) return;
    this.verifyPartialBlocks(bio);
  }

  onChecksumsLoaded(): void {
    const { unverifiedLeg, bio } = this;
    assert(bio !== null, 'checksum verification has no bio');
    this.unverifiedLeg = null;
    if (unverifiedLeg !== null) this.onChunkRead(unverifiedLeg, ERRNO.OK);
    else this.verifyPartialBlocks(bio);
  }

  /** Of a block that came in parts, as no leg could read all of it, only the whole can be checked. */
  private verifyPartialBlocks(bio: Bio): void {
    const verifier =
      this.hasPartialBlocks && this.error === ERRNO.OK ? this.mirror.readVerifier : null;
    const corruptCount = verifier?.countCorruptBlocks(bio.vecs, 0, bio.sector, bio.sectors) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) {
      verifier?.load(bio.sector, bio.sectors, this);
      return;
    }
    if (corruptCount > 0) this.error = ERRNO.EILSEQ;
    this.completeInline();
  }

  private getChunkTrust(leg: Leg, sector: number): number {
    const { mirror } = this;
    return leg.getTrustLevel(
      mirror.sectorToRegion(sector),
      mirror.sectorToRegion(sector + this.chunkSectors - 1),
    );
  }

  private completeInline(): void {
    if (this.mirror.updateQueue.blocksReads) this.mirror.updateQueue.wait(this);
    else this.release().complete();
  }

  /**
   * From any context; dmIoDone, which the loop calls, completes the bio itself. What was read depends
   * on who is in sync, so that must be durable: a crash must find the same answer (I6).
   */
  private completeDeferred(): void {
    if (this.mirror.updateQueue.blocksReads) this.mirror.updateQueue.wait(this);
    else this.mirror.loop.defer(this.release());
  }

  onCommitted(errno: number): void {
    if (errno !== 0) this.error = errno;
    this.mirror.loop.defer(this.release());
  }

  private release(): Bio {
    const bio = this.bio;
    assert(bio !== null, 'a mirror read completed twice');
    this.bio = null;
    bio.error = this.error;
    if (this.lockRequest.isEnqueued) this.mirror.rangeLock.release(this.lockRequest);
    this.mirror.reads.release(this);
    return bio;
  }
}
