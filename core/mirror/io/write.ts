/*
 * The write path of a RAID 1 mirror, for WRITE, WRITE_ZEROES and DISCARD.
 *
 * A write goes through these steps:
 *
 * 1. Take an exclusive range lock. The lock is held until completion, so that no other request can
 *    observe the legs while they differ. With checksums, the lock covers whole 4 KiB blocks, and
 *    blocks that are written in part are read first (../checksums/partial-write.ts). If a leg has to read back
 *    what it discards, a DISCARD leaves out the blocks at its ends that are known to hold zeros.
 * 2. Durably mark the mirror as dirty in the superblock, and the affected regions as dirty in the
 *    write-intent bitmap. Space that is not zeroed yet is zeroed first, which may store the data already
 *    (../zeroing/README.md).
 * 3. Submit one dm-io request to all active legs. On the other legs, mark the regions as out of
 *    sync.
 * 4. Handle the errors of individual legs, which usually marks those legs as failed
 *    (write-errors.ts).
 * 5. Wait until any change of the leg states is durable, so that a leg that missed the write is not
 *    trusted after a crash (invariant D2). Then complete the bio.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import type { Bio } from '../../block/bio.ts';
import type { Completion } from '../../block/loop.ts';
import { isDeclined, REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../../block/range-lock.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import { zeroesByDiscard, type Leg } from '../legs/leg.ts';
import { isBlockAligned } from '../checksums/aligned-read.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import type {
  ChecksumSpaceWaiter,
  ChecksumWaiter,
  DirtyBitWaiter,
  PartialBlocks,
  StoredPayload,
  WriteContext,
  ZeroingWaiter,
} from '../state.ts';
import { handleWriteErrors, isUnsupportedByAnyLeg } from './write-errors.ts';

/** The state of one client write. Instances are pooled and reused. */
export class MirrorWrite
  implements
    RangeLockOwner,
    DmIoOwner,
    CommitWaiter,
    DirtyBitWaiter,
    ZeroingWaiter,
    ChecksumWaiter,
    ChecksumSpaceWaiter,
    Completion
{
  requiredVersion = 0;
  startPoll = 0;
  readonly lockRequest = new RangeLockRequest();
  readonly request = new DmIoRequest();
  /** The leg for each entry of `request.regions`. */
  readonly targetLegs: Leg[] = new Array<Leg>(MAX_REGIONS);
  firstRegion = 0;
  lastRegion = 0;
  private readonly mirror: WriteContext;
  private bio: Bio | null = null;
  /** The part of the bio that goes to the legs. */
  private readonly range = { firstSector: 0, sectors: 0 };
  private isSubmitted = false;
  /**
   * The value of `WritebackErrors.serial` at submission. The value changes whenever a flush fails
   * on all in-sync legs.
   */
  private errorSerialAtSubmit = 0;
  private error = 0;
  /** Created for the first write that covers a checksum block only in part. */
  private partialBlocks: PartialBlocks | null = null;
  /** Whether this write has such blocks, and whether they have been read. */
  private partialState: 'none' | 'unread' | 'read' = 'none';
  /** The progress of a DISCARD that may skip known zeros. */
  private skipState: 'none' | 'unloaded' | 'loading' = 'none';
  /** Set if the zeroing has stored this write's data in place of zeros. */
  private stored: StoredPayload | null = null;

  constructor(mirror: WriteContext) {
    this.mirror = mirror;
    this.lockRequest.owner = this;
    this.lockRequest.exclusive = true;
    this.request.owner = this;
  }

  /** Starts the write. The bio always completes asynchronously. */
  start(bio: Bio): void {
    assert(this.bio === null, 'started a mirror write that is already in use');
    this.bio = bio;
    this.isSubmitted = false;
    this.error = 0;
    this.stored = null;
    this.range.firstSector = bio.sector;
    this.range.sectors = bio.sectors;
    this.skipState = 'none';
    if (bio.op !== REQ_OP.WRITE && this.mirror.legs.some(zeroesByDiscard)) {
      // Discarded data can return after a power cut, so a client's zeros must really be written.
      if (bio.op === REQ_OP.WRITE_ZEROES) bio.flags |= REQ_FLAG.NOUNMAP;
      else if ((bio.flags & REQ_FLAG.FUA) === 0) this.skipState = 'unloaded';
    }
    this.firstRegion = this.mirror.sectorToRegion(bio.sector);
    this.lastRegion = this.mirror.sectorToRegion(bio.sector + bio.sectors - 1);
    this.lockRequest.start = bio.sector;
    this.lockRequest.end = bio.sector + bio.sectors;
    this.partialState = 'none';
    if (this.mirror.checksums !== null && !isBlockAligned(bio)) this.widenToBlocks();
    this.mirror.pendingWrites.increment(this.firstRegion, this.lastRegion);
    if (this.mirror.rangeLock.acquire(this.lockRequest)) this.onRangeGranted();
  }

  /** Extends the range to lock to whole checksum blocks, which never leaves its regions. */
  private widenToBlocks(): void {
    const { lockRequest } = this;
    const end = Math.ceil(lockRequest.end / CHECKSUM_BLOCK_SECTORS) * CHECKSUM_BLOCK_SECTORS;
    lockRequest.start -= lockRequest.start % CHECKSUM_BLOCK_SECTORS;
    lockRequest.end = Math.min(end, this.mirror.sectors);
    this.partialState = 'unread';
  }

  /**
   * Submits the write if its checksums can be recorded, and both the superblock and the bitmap are
   * marked as dirty. Otherwise waits for the missing step, after which this method runs again. The
   * range lock must be held.
   */
  onRangeGranted(): void {
    if (this.waitForChecksums()) return;
    if (!this.mirror.updateQueue.ensureMarkedDirty()) this.mirror.updateQueue.wait(this);
    else if (this.needsZeroing()) this.mirror.zeroing.zeroOnDemand(this);
    else if (this.mirror.dirtyLog.dirtyState.tryBeginWrite(this.firstRegion, this.lastRegion))
      this.submit();
    else this.mirror.dirtyLog.markDirty(this);
  }

  /** A DISCARD needs none, because unzeroed space reads as zeros whatever the legs do with it. */
  private needsZeroing(): boolean {
    const { op, sector, sectors } = this.bio!;
    return (
      op !== REQ_OP.DISCARD && this.mirror.dirtyLog.unzeroed.countStored(sector, sectors) < sectors
    );
  }

  get payload(): Bio | null {
    return isBlockAligned(this.bio!) ? this.bio : null;
  }

  onZeroed(errno: number, stored: StoredPayload | null): void {
    this.stored = stored;
    if (stored !== null) {
      this.mirror.dirtyLog.dirtyState.recordWrite(this.firstRegion, this.lastRegion);
      this.mirror.zeroing.blankRegions.onWrite(this.bio!, this.firstRegion, this.lastRegion);
    }
    this.onMarkedDirty(errno);
  }

  /** Returns true if the write now waits for its checksums, its partial blocks, or memory for checksums. */
  private waitForChecksums(): boolean {
    const { checksums } = this.mirror;
    if (checksums === null) return false;
    if (this.skipState === 'unloaded') {
      this.skipState = 'loading';
      checksums.load(this.range.firstSector, this.range.sectors, this);
      return true;
    }
    if (this.partialState === 'unread') {
      this.partialState = 'read';
      this.partialBlocks ??= checksums.createPartialBlocks(this);
      if (this.partialBlocks.prepare(this.bio!)) return true;
    }
    return checksums.waitForSpace(this);
  }

  onChecksumsLoaded(): void {
    if (this.skipState === 'loading') this.mirror.checksums?.skipKnownZeros(this.range);
    this.skipState = 'none';
    if (this.range.sectors === 0) this.completeDeferred(ERRNO.OK);
    else this.onRangeGranted();
  }

  onChecksumSpace(): void {
    this.onRangeGranted();
  }

  onMarkedDirty(errno: number): void {
    if (errno !== 0) this.completeDeferred(errno);
    else this.onRangeGranted();
  }

  /**
   * Continues after the superblock update for which the write waited, in either step 2 or step 5.
   */
  onCommitted(errno: number): void {
    if (errno !== 0) this.completeDeferred(errno);
    else if (this.isSubmitted) this.completeDeferred(this.error);
    else this.onRangeGranted();
  }

  /**
   * Performs step 3, and updates the checksums in memory. Completes the bio without I/O if it is a
   * DISCARD that must be ignored.
   */
  private submit(): void {
    const bio = this.bio;
    assert(bio !== null && !this.isSubmitted, 'a mirror write was issued twice');
    this.isSubmitted = true;
    // Check again whether the bio is a discard that must be ignored, because a leg that does not
    // read zeros after a discard may have been added while the bio was waiting.
    if (this.mirror.isNoopDiscard(bio)) {
      this.completeDeferred(ERRNO.OK);
      return;
    }
    this.errorSerialAtSubmit = this.mirror.writebackErrors.serial;
    const request = this.request;
    request.op = bio.op;
    request.flags = bio.flags;
    // The new data must be durable before the block leaves the bad block list.
    if (this.mirror.badBlocks.overlaps(bio.sector, bio.sectors)) request.flags |= REQ_FLAG.FUA;
    request.bufferRef = bio.bufferRef;
    if (bio.op === REQ_OP.WRITE) request.memory.setVecs(bio.vecs, bio.vecCount);
    else request.memory.setNone();
    request.clearRegions();
    const legs = this.mirror.legs;
    for (let i = 0; i < legs.length; i += 1) {
      const leg = legs[i]!;
      if (!leg.isActive) {
        this.mirror.regionStates.onWriteMissed(leg, this.firstRegion, this.lastRegion);
        continue;
      }
      this.targetLegs[request.regionCount] = leg;
      request.addRegion(leg.attachedDevice, this.range.firstSector, this.range.sectors);
      leg.beginIo();
    }
    assert(request.regionCount > 0, 'I10: the mirror has no active leg');
    assert(bio.sector + bio.sectors <= this.mirror.sectors, 'a write is outside the data area');
    assert(!this.mirror.updateQueue.isClean, 'I6: a write to a mirror that is marked as clean');
    this.assertProtected();
    if (this.isAlreadyOnLegs(bio)) this.completeWithoutIo();
    else this.mirror.ioClient.submit(request);
    if (this.partialState === 'read') this.partialBlocks!.commit();
    this.mirror.checksums?.onWrite(bio, this.range);
  }

  private isAlreadyOnLegs(bio: Bio): boolean {
    const { badBlocks, zeroing } = this.mirror;
    const repeatsZeros = zeroing.blankRegions.onWrite(bio, this.firstRegion, this.lastRegion);
    if (this.stored !== null) return this.stored.isOnActiveLegs;
    return repeatsZeros && !badBlocks.overlaps(bio.sector, bio.sectors);
  }

  private completeWithoutIo(): void {
    this.request.errorBits.clear();
    this.request.inFlight = true;
    this.mirror.loop.defer(this.request);
  }

  /** Asserts what must hold for as long as the legs can differ because of this write. */
  private assertProtected(): void {
    assert(this.lockRequest.isGranted, 'D7: a write is in flight without its range lock');
    const { dirtyState, unzeroed } = this.mirror.dirtyLog;
    for (let region = this.firstRegion; region <= this.lastRegion; region += 1)
      assert(!dirtyState.isCleanOrClearing(region), 'D3: a write is in flight in a clean region');
    const { op, sector, sectors } = this.bio!;
    assert(
      op === REQ_OP.DISCARD || unzeroed.countStored(sector, sectors) === sectors,
      'zeroing rule 2: a write is in flight in unzeroed space',
    );
  }

  /** Called when the write has completed on all legs. Performs steps 4 and 5. */
  dmIoDone(request: DmIoRequest): void {
    this.assertProtected();
    if (!request.errorBits.isEmpty) this.error = handleWriteErrors(this.mirror, this);
    if (this.error === 0) this.mirror.clearBroken();
    // A DISCARD that some leg does not support succeeds, but leaves that leg's data in place.
    if (this.error !== 0 || (!request.errorBits.isEmpty && isUnsupportedByAnyLeg(request)))
      this.mirror.checksums?.invalidate(
        this.lockRequest.start,
        this.lockRequest.end - this.lockRequest.start,
      );
    else if (this.mirror.writebackErrors.serial === this.errorSerialAtSubmit)
      this.mirror.badBlocks.remove(this.bio!.sector, this.bio!.sectors);
    this.markEjectedLegsOutOfSync();
    this.finishLegIo();
    const isFua = (request.flags & REQ_FLAG.FUA) !== 0;
    // Count the write as unflushed unless it had FUA and succeeded on every leg, because a failed
    // write may have left partial data in a volatile cache, even with FUA.
    const isDurable = isFua && request.errorBits.isEmpty;
    if (isDurable) this.mirror.dirtyLog.onClientSync();
    else this.mirror.regionStates.onClientWrite(this.firstRegion, this.lastRegion);
    if (
      isFua &&
      this.error === 0 &&
      this.mirror.writebackErrors.serial !== this.errorSerialAtSubmit
    ) {
      // Fail this FUA write although it succeeded, because a flush failed on all in-sync legs while
      // the write was in flight. That failure may have dropped the data before the write's own
      // flush ran and succeeded (invariant D8).
      this.error = this.mirror.writebackErrors.errno;
    }
    const { updateQueue } = this.mirror;
    if (isFua ? updateQueue.blocksFlushes : updateQueue.blocksWrites) updateQueue.wait(this);
    else this.complete();
  }

  /**
   * Returns the errno for a FUA write. The write itself may be durable, but a failed flush may have
   * lost earlier writes, and each connection must receive that error once. Call this at completion,
   * so that a FLUSH that completes first reports the error instead.
   */
  private applyWritebackError(bio: Bio, errno: number): number {
    const { writebackErrors } = this.mirror;
    const origin = bio.bufferRef?.origin ?? null;
    if (errno === 0) return writebackErrors.consumeError(origin);
    // A failed write counts as reporting the writeback error to this connection, unless the write
    // was declined. That only makes the client retry with a plain write of zeros,
    // so the client must still receive the writeback error later.
    if (!isDeclined(bio.op, errno)) writebackErrors.markReported(origin);
    return errno;
  }

  /**
   * Marks the range as out of sync on legs that became inactive during the write. Such a leg may
   * have the data, but will not be flushed.
   */
  private markEjectedLegsOutOfSync(): void {
    for (let i = 0; i < this.request.regionCount; i += 1) {
      const leg = this.targetLegs[i]!;
      if (!leg.isActive)
        this.mirror.regionStates.onWriteMissed(leg, this.firstRegion, this.lastRegion);
    }
  }

  private finishLegIo(): void {
    for (let i = 0; i < this.request.regionCount; i += 1) this.targetLegs[i]!.finishIo();
  }

  private completeDeferred(errno: number): void {
    this.error = errno;
    this.mirror.loop.defer(this);
  }

  /** Completes the bio immediately. Only for the event loop and the callbacks that it invokes. */
  complete(): void {
    this.release(this.error).complete();
  }

  private release(errno: number): Bio {
    const bio = this.bio;
    assert(bio !== null, 'a mirror write completed twice');
    // A write that fails before step 3 has recorded no checksums for the data that the zeroing has stored.
    if (this.stored !== null && !this.isSubmitted)
      this.mirror.checksums?.invalidate(bio.sector, bio.sectors);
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
