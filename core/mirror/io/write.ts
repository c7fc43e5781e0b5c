import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import type { Bio } from '../../block/bio.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import type { Leg } from '../legs/leg.ts';
import type { DirtyBitWaiter, Mirror } from '../state.ts';
import { handleWriteErrors } from './write-errors.ts';

/**
 * One write on its way: WRITE, WRITE_ZEROES or DISCARD.
 *
 *   claim the range -> the set and its regions are marked dirty, durably -> classify the legs -> one dm-io request to
 *   all active legs -> error bits: fail legs, set region bits -> their record is durable -> end
 *
 * The claim is held to the end, so no read and no other write sees the legs differ.
 */
export class MirrorWrite
  implements RangeLockOwner, DmIoOwner, CommitWaiter, DirtyBitWaiter, Completion
{
  requiredVersion = 0;
  readonly lockRequest = new RangeLockRequest();
  readonly request = new DmIoRequest();
  /** Leg of each region of the request. */
  readonly targetLegs: Leg[] = new Array<Leg>(MAX_REGIONS);
  firstRegion = 0;
  lastRegion = 0;
  private readonly mirror: Mirror;
  private bio: Bio | null = null;
  private isSubmitted = false;
  /** The last loss of the set when it was issued. */
  private errorSerialAtSubmit = 0;
  private error = 0;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = true;
    this.request.owner = this;
  }

  start(bio: Bio): void {
    assert(this.bio === null, 'started a mirror write that is already in use');
    this.bio = bio;
    this.isSubmitted = false;
    this.error = 0;
    this.firstRegion = this.mirror.sectorToRegion(bio.sector);
    this.lastRegion = this.mirror.sectorToRegion(bio.sector + bio.sectors - 1);
    this.lockRequest.start = bio.sector;
    this.lockRequest.end = bio.sector + bio.sectors;
    this.mirror.pendingWrites.increment(this.firstRegion, this.lastRegion);
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  onRangeGranted(): void {
    if (!this.mirror.ensureMarkedDirty()) this.mirror.updateQueue.wait(this);
    else if (this.mirror.dirtyLog.dirtyState.tryBeginWrite(this.firstRegion, this.lastRegion))
      this.submit();
    else this.mirror.dirtyLog.markDirty(this);
  }

  /** From the region log: the regions are dirty in it, or (errno) nobody knows. */
  onMarkedDirty(errno: number): void {
    if (errno !== 0) this.completeDeferred(errno);
    else this.onRangeGranted();
  }

  onCommitted(errno: number): void {
    if (errno !== 0) this.completeDeferred(errno);
    else if (this.isSubmitted) this.completeDeferred(this.error);
    else this.onRangeGranted();
  }

  private submit(): void {
    const bio = this.bio;
    assert(bio !== null && !this.isSubmitted, 'a mirror write was issued twice');
    this.isSubmitted = true;
    // While it waited a leg may have come that does not answer what was discarded with zeros.
    if (this.mirror.isNoopDiscard(bio)) {
      this.completeDeferred(ERRNO.OK);
      return;
    }
    this.errorSerialAtSubmit = this.mirror.writebackErrors.serial;
    const request = this.request;
    request.op = bio.op;
    request.flags = bio.flags;
    request.bufferRef = bio.bufferRef;
    if (bio.op === REQ_OP.WRITE) request.memory.setVecs(bio.vecs, bio.vecCount);
    else request.memory.setNone();
    request.clearRegions();
    const legs = this.mirror.legs;
    for (let i = 0; i < legs.length; i += 1) {
      const leg = legs[i]!;
      if (!leg.isActive || leg.device === null) {
        leg.outOfSync.setRange(this.firstRegion, this.lastRegion);
        continue;
      }
      this.targetLegs[request.regionCount] = leg;
      request.addRegion(leg.device, leg.startSector + bio.sector, bio.sectors);
      leg.beginIo();
    }
    if (request.regionCount === 0) {
      this.completeDeferred(ERRNO.EIO);
      return;
    }
    this.mirror.ioClient.submit(request);
    this.mirror.checksums?.onWrite(bio);
  }

  dmIoDone(request: DmIoRequest): void {
    if (!request.errorBits.isEmpty) this.error = handleWriteErrors(this.mirror, this);
    if (this.error === 0) this.mirror.clearBroken();
    else
      this.mirror.checksums?.invalidate(
        this.lockRequest.start,
        this.lockRequest.end - this.lockRequest.start,
      );
    this.markEjectedLegsOutOfSync();
    this.finishLegIo();
    const isFua = (request.flags & REQ_FLAG.FUA) !== 0;
    // A write that failed, with FUA or not, may have left a part of it in a cache.
    const isDurable = isFua && request.errorBits.isEmpty;
    if (!isDurable) {
      this.mirror.markUnflushed(this.firstRegion, this.lastRegion);
      this.mirror.unflushedWrites += 1;
    }
    if (
      isFua &&
      this.error === 0 &&
      this.mirror.writebackErrors.serial !== this.errorSerialAtSubmit
    ) {
      // The flush that failed meanwhile may have lost it from under its own, which then went well (D8).
      this.error = this.mirror.writebackErrors.errno;
    }
    const { updateQueue } = this.mirror;
    if (isFua ? updateQueue.blocksFlushes : updateQueue.blocksWrites) updateQueue.wait(this);
    else this.complete();
  }

  /**
   * Of a write with FUA: it is durable itself; what its client wrote before may not be. Asked when the
   * client hears of it, and no sooner: a FLUSH that ends before is the one to say so.
   */
  private applyWritebackError(bio: Bio, errno: number): number {
    const { writebackErrors } = this.mirror;
    const origin = bio.bufferRef?.origin ?? null;
    if (errno === 0) return writebackErrors.consumeError(origin);
    // "Not supported" tells of nothing: the client writes zeros himself, and asks with his next FLUSH.
    if (errno !== ERRNO.EOPNOTSUPP) writebackErrors.markReported(origin);
    return errno;
  }

  /** A leg that left the set while we wrote may have the data, but nobody will flush it. */
  private markEjectedLegsOutOfSync(): void {
    for (let i = 0; i < this.request.regionCount; i += 1) {
      const leg = this.targetLegs[i]!;
      if (!leg.isActive) leg.outOfSync.setRange(this.firstRegion, this.lastRegion);
    }
  }

  private finishLegIo(): void {
    for (let i = 0; i < this.request.regionCount; i += 1) this.targetLegs[i]!.finishIo();
  }

  /** From any context; dmIoDone, which the loop calls, completes the bio itself. */
  private completeDeferred(errno: number): void {
    this.error = errno;
    this.mirror.loop.defer(this);
  }

  complete(): void {
    this.release(this.error).complete();
  }

  private release(errno: number): Bio {
    const bio = this.bio;
    assert(bio !== null, 'a mirror write completed twice');
    this.bio = null;
    this.mirror.pendingWrites.decrement(this.firstRegion, this.lastRegion);
    this.mirror.rangeLock.release(this.lockRequest);
    this.mirror.writes.release(this);
    const mayHaveWritebackError =
      (bio.flags & REQ_FLAG.FUA) !== 0 && this.mirror.writebackErrors.errno !== 0;
    bio.error = mayHaveWritebackError ? this.applyWritebackError(bio, errno) : errno;
    return bio;
  }
}
