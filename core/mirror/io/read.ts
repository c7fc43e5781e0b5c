/*
 * The read path of a RAID 1 mirror.
 *
 * A read goes through these steps:
 *
 * 1. Take a shared range lock. The lock excludes writes, so that one read cannot see a new write on
 *    one leg while a later read sees the old data on another leg (invariant I2: reads never go back
 *    in time).
 * 2. If a region is inconsistent, which means that the in-sync legs may differ there, wait until
 *    that region has been resynced.
 * 3. Read from a leg with a current copy, and verify the data unless that is turned off. Checksums
 *    that are not in memory are read at the same time.
 * 4. After an error, try the next leg. When all legs have failed, continue in smaller chunks, down
 *    to one logical block, because different legs may be able to read different parts.
 * 5. If an in-sync leg has just been marked as failed, wait for the superblock update that records
 *    this. Then complete the bio.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { getSelectedCopy, REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import { findStreamLeg } from '../legs/read-policy.ts';
import type { ReadContext, ChecksumWaiter } from '../state.ts';
import { isBlockAligned } from '../checksums/aligned-read.ts';
import { CHECKSUM_BLOCK_SECTORS, CHECKSUMS_NOT_LOADED } from '../checksums/block-checksum.ts';

/** The state of one client read. Instances are pooled and reused. */
export class MirrorRead implements RangeLockOwner, DmIoOwner, CommitWaiter, ChecksumWaiter {
  requiredVersion = 0;
  startPoll = 0;
  firstRegion = 0;
  lastRegion = 0;
  readonly lockRequest = new RangeLockRequest();
  private readonly request = new DmIoRequest();
  private readonly mirror: ReadContext;
  private bio: Bio | null = null;
  private leg: Leg | null = null;
  /**
   * How far the leg's data could be trusted when the current chunk was submitted
   * (`Leg.getTrustLevel`). If the level has dropped by completion, the chunk is read again.
   */
  private trustAtSubmit = 0;
  /** Indexed by slot number: 1 if that leg has already failed to read the current chunk. */
  private readonly tried: Uint8Array;
  private hasTried = false;
  private doneSectors = 0;
  private chunkSectors = 0;
  /** The maximum length of the next chunk, which shrinks when no leg can read a longer one. */
  private maxChunkSectors = 0;
  private error = 0;
  /** The leg that returned the current chunk, while that chunk waits for its checksums to load. */
  private unverifiedLeg: Leg | null = null;
  /** True if some chunk was shorter than a checksum block, and therefore could not be verified. */
  private hasPartialBlocks = false;
  /** True if some leg has failed to return data, so that its copy could not be verified. */
  private sawIoError = false;

  constructor(mirror: ReadContext) {
    this.mirror = mirror;
    this.tried = new Uint8Array(MAX_LEGS);
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = false;
    this.request.owner = this;
    this.request.op = REQ_OP.READ;
  }

  /** Starts the read. The bio always completes asynchronously. */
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
    this.sawIoError = false;
    this.resetTried();
  }

  /** Clears `tried`. The common case skips `fill`, because that call leaves JIT-compiled code. */
  private resetTried(): void {
    if (this.hasTried) this.tried.fill(0);
    this.hasTried = false;
  }

  onRangeGranted(): void {
    if (this.mirror.regionStates.inconsistent.anyInRange(this.firstRegion, this.lastRegion)) {
      // Release the range lock before requesting a resync of the inconsistent range, because the
      // resync needs an exclusive lock on it. `onResynced` takes the lock again.
      this.mirror.rangeLock.release(this.lockRequest);
      this.mirror.resync.resyncOnDemand(this);
    } else if (!this.submitChunk()) {
      this.completeDeferred();
    }
  }

  onResynced(errno: number): void {
    this.error = errno;
    if (errno !== 0) this.completeDeferred();
    else if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  private submitChunk(): boolean {
    const bio = this.bio;
    assert(bio !== null, 'a mirror read without a bio');
    const sector = bio.sector + this.doneSectors;
    const copy = getSelectedCopy(bio.flags);
    const leg =
      copy < 0 ? this.planChunk(sector, bio.sectors - this.doneSectors) : this.planCopy(bio, copy);
    if (leg === null) {
      if (this.error === 0) this.error = ERRNO.EIO;
      return false;
    }
    assert(leg.isActive, 'I7: a read from an inactive leg');
    assert(this.lockRequest.isGranted, 'D7: a read without its range lock');
    this.leg = leg;
    this.trustAtSubmit = this.getChunkTrust(leg, sector);
    leg.latency.beginRead(sector, this.chunkSectors);
    leg.beginIo();
    this.request.flags = bio.flags & ~REQ_FLAG.COPY;
    this.request.bufferRef = bio.bufferRef;
    this.request.clearRegions();
    this.request.addRegion(leg.attachedDevice, sector, this.chunkSectors, this.doneSectors);
    this.request.memory.setVecs(bio.vecs, bio.vecCount);
    this.mirror.ioClient.submit(this.request);
    this.mirror.getReadVerifier(bio)?.prefetch(leg, sector, this.chunkSectors);
    return true;
  }

  /**
   * Returns the leg for the next chunk and sets `chunkSectors`. If no untried leg can serve the
   * chunk, the chunk is cut at the region boundary or halved, and all legs become eligible again.
   * Returns null if not even one block can be read.
   */
  private planChunk(sector: number, remainingSectors: number): Leg | null {
    const mirror = this.mirror;
    const streamLeg = findStreamLeg(mirror.legs, sector, remainingSectors);
    for (;;) {
      this.chunkSectors =
        remainingSectors < this.maxChunkSectors ? remainingSectors : this.maxChunkSectors;
      const first = mirror.sectorToRegion(sector);
      const last = mirror.sectorToRegion(sector + this.chunkSectors - 1);
      // If no regular read leg is left and the chunk lies within one region, fall back to an
      // in-sync leg on which that region is marked as out of sync. Such a mark comes from a read
      // error, so whatever the leg can still read in that region is correct.
      const leg =
        mirror.chooseReadLeg(first, last, this.tried, streamLeg) ??
        (first === last ? mirror.chooseFallbackLeg(this.tried) : null);
      if (leg !== null) return leg;
      if (this.chunkSectors <= mirror.blockSectors) return null;
      this.resetTried();
      if (first !== last) this.maxChunkSectors = mirror.sectorsToRegionEnd(sector);
      else this.maxChunkSectors = mirror.halveLength(this.chunkSectors);
    }
  }

  /** Like `planChunk`, for a read that has selected a leg (`REQ_FLAG.COPY`) and gets one attempt. */
  private planCopy({ sectors }: Bio, index: number): Leg | null {
    const leg = this.mirror.legs[index];
    this.chunkSectors = sectors;
    if (leg === undefined) this.error = ERRNO.NO_SUCH_LEG;
    if (leg === undefined || this.hasTried) return null;
    return leg.state === 'in-sync' || leg.canRead(this.firstRegion, this.lastRegion) ? leg : null;
  }

  /**
   * Called when the leg has completed the current chunk, or when the chunk was abandoned as
   * overdue. An abandoned chunk ends the whole read with TIMED_OUT, because the leg may still write
   * into the buffer. The submitter then has to retry with another buffer.
   */
  dmIoDone(request: DmIoRequest): void {
    const leg = this.leg;
    const bio = this.bio;
    assert(leg !== null && bio !== null, 'a mirror read completed twice');
    leg.latency.finishRead();
    leg.finishIo();
    this.leg = null;
    if (request.hasAbandonedIo) {
      // Fail an abandoned read with TIMED_OUT instead of trying another leg. The first leg may
      // still write into the client's buffer, so the submitter has to retry with a different
      // buffer.
      this.error = ERRNO.TIMED_OUT;
      this.completeInline();
      return;
    }
    this.onChunkRead(leg, request.errorBits.isEmpty ? ERRNO.OK : request.regions[0]!.error);
  }

  private onChunkRead(leg: Leg, errno: number): void {
    const { bio } = this;
    assert(bio !== null, 'a partial read has no bio');
    if (this.mirror.regionStates.inconsistent.anyInRange(this.firstRegion, this.lastRegion)) {
      // Restart the whole read if the range became inconsistent in the meantime, because another
      // leg might return different data.
      this.rewind(bio);
      this.onRangeGranted();
      return;
    }
    const sector = bio.sector + this.doneSectors;
    const isTrusted = errno === ERRNO.OK && this.getChunkTrust(leg, sector) >= this.trustAtSubmit;
    const verifier = isTrusted ? this.mirror.getReadVerifier(bio) : null;
    if (verifier?.waitForPrefetch(leg, sector, this.chunkSectors, this) === true) {
      this.unverifiedLeg = leg;
      return;
    }
    const byteOffset = sectorsToBytes(this.doneSectors);
    const corruptCount =
      verifier?.verifyRead(leg, bio.vecs, byteOffset, sector, this.chunkSectors, this) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) {
      this.unverifiedLeg = leg;
      return;
    }
    if (corruptCount > 0 && verifier?.isUndecidable(verifier.firstCorruptSector) === true) {
      // No other leg would pass, and this leg may well be the correct one. A crash can have kept a
      // conflict out of the list.
      verifier.listAsBad(verifier.firstCorruptSector);
      this.error = ERRNO.BAD_CHECKSUM;
      this.completeInline();
      return;
    }
    const readErrno = corruptCount > 0 ? ERRNO.BAD_CHECKSUM : errno;
    if (readErrno !== ERRNO.OK) {
      this.error = readErrno;
      this.tried[leg.slot] = 1;
      this.hasTried = true;
      this.sawIoError ||= errno !== ERRNO.OK;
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
      if (verifier !== null) this.mirror.legErrors.recoverBadBlocks(leg, sector, this.chunkSectors);
      if (this.mirror.skippedBlocks.count > 0)
        this.mirror.legErrors.retrySkippedBlocks(sector, this.chunkSectors);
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

  /**
   * Completes the read. If the read is verified and a checksum block was assembled from
   * several smaller chunks, the method first verifies the whole buffer, and a mismatch fails the
   * read with BAD_CHECKSUM. Blocks that have failed verification on every leg are listed as bad.
   */
  private verifyPartialBlocks(bio: Bio): void {
    const isNeeded = this.hasPartialBlocks && this.error === ERRNO.OK;
    const verifier = isNeeded ? this.mirror.getReadVerifier(bio) : null;
    const corruptCount =
      verifier?.verifyRead(null, bio.vecs, 0, bio.sector, bio.sectors, this) ?? 0;
    if (corruptCount === CHECKSUMS_NOT_LOADED) return;
    if (corruptCount > 0) this.error = ERRNO.BAD_CHECKSUM;
    if (this.error === ERRNO.BAD_CHECKSUM && !this.sawIoError)
      this.mirror.getReadVerifier(bio)?.listCorruptBlocksAsBad();
    // A bad block that has passed verification is no longer listed. Any other must not be returned.
    const isBad = this.mirror.badBlocks.overlaps(bio.sector, bio.sectors);
    const isUnverified = verifier === null || !isBlockAligned(bio);
    if (isBad && isUnverified && this.error === ERRNO.OK && getSelectedCopy(bio.flags) < 0)
      this.error = ERRNO.EIO;
    this.completeInline();
  }

  private getChunkTrust(leg: Leg, sector: number): number {
    const { mirror } = this;
    return leg.getTrustLevel(
      mirror.sectorToRegion(sector),
      mirror.sectorToRegion(sector + this.chunkSectors - 1),
    );
  }

  /**
   * Like `completeDeferred`, but completes the bio directly. Only for callbacks that the event loop
   * invoked.
   */
  private completeInline(): void {
    if (this.mirror.updateQueue.blocksReads) this.mirror.updateQueue.wait(this);
    else this.release().complete();
  }

  /**
   * Completes the bio through the event loop, which is safe from any context. The data depends on
   * which legs are in sync, so the read first waits until a change of those states is durable. A
   * read after a crash then returns the same data (invariant I6).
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
