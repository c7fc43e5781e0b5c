/*
 * Executes one NBD request as a sequence of bios on the export's device. The session (session.ts)
 * parses and validates the request, provides its memory, and sends the reply.
 *
 * TERMS
 *
 *     slot        The request's buffer in the arena, the payload memory that all connections share.
 *     edge block  A first (head) or last (tail) block that the request covers only partially.
 *     part        A piece of a READ or WRITE that the session split because memory was short.
 *     long        A TRIM, WRITE_ZEROES or CACHE larger than 32 MiB. READ and WRITE cannot exceed
 *                 that size. BLOCK_STATUS can, but needs no bio and so no special handling.
 *     pinned      A buffer is pinned while an I/O that timed out may still access it.
 *
 * APPROACH
 *
 * A request has at most one bio in flight, and most requests need exactly one. More are needed if
 * the range exceeds the device's limits, or if a WRITE or WRITE_ZEROES is unaligned and needs a
 * read-modify-write of its edge blocks (see STEP). An unaligned READ simply reads the covering
 * blocks.
 *
 * A request that modifies data locks its range in the export's write lock, so that overlapping
 * writes from all connections run one at a time. Reads take no lock.
 *
 * Two events interrupt a request: the device is suspended (as by `dmio suspend`), or a read
 * times out and leaves the buffer pinned. The session then takes the slot away, and later continues
 * the request with `resumeInSlot`.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import {
  sectorsToBytes,
  MAX_SECTORS,
  PAGE_SIZE,
  sectorsFloor,
  SECTOR_SIZE,
} from '../base/units.ts';
import { NO_SLOT, type Arena } from '../block/arena.ts';
import { Bio, type BioOwner } from '../block/bio.ts';
import { BufferRef, type IoOrigin } from '../block/buffer-ref.ts';
import { hasData, REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import { RangeLockRequest, type RangeLockOwner } from '../block/range-lock.ts';
import { REPLY_STYLE, type ReplyStyle } from '../nbd/chunk.ts';
import { toDeviceFailure } from '../nbd/errno.ts';
import { COMMAND, COMMAND_FLAG, LIMIT } from '../nbd/proto.ts';
import type { RequestHeader } from '../nbd/wire.ts';
import type { Export } from './export.ts';
import { CACHE_BYTES, getMaxCommandSectors, ZEROES } from './bio-sizing.ts';
import { ReadExtents } from './read-extents.ts';
import { BlockRange, mergeHead, mergeTail, zeroHead, zeroTail } from './block-range.ts';
import { REJECTION, REJECTIONS, type Rejection } from './rejections.ts';

/** Slot size for a BLOCK_STATUS reply. The selected contexts share this space equally. */
export const BLOCK_STATUS_REPLY_BYTES = 4096;

export interface RequestOwner {
  /**
   * Called on completion, from inside `start` or from the event loop. `request.error` is the
   * result.
   */
  onRequestDone(request: ExportRequest): void;
  /**
   * Called when a read has failed and a timed-out I/O may still write to the slot. The owner must
   * quarantine the slot, which means keeping it out of use until that I/O completes, and call
   * `resumeInSlot` with a new slot.
   */
  onBufferQuarantined(request: ExportRequest): void;
  /**
   * Called instead of submitting a bio to a suspended device. The owner must release the request's
   * slot and lock, and call `resumeInSlot` after the device resumes.
   */
  onDeviceSuspended(request: ExportRequest): void;
  /**
   * True if a long request should stop early, because the client is gone, or because the export is
   * shutting down and the client has stopped sending.
   */
  readonly shouldAbort: boolean;
  /**
   * True if the client has disconnected. An interrupted request must not continue then, because the
   * client may have resent the request on another connection and since written newer data.
   */
  readonly isClientGone: boolean;
}

/**
 * The steps of a request, in order. Only an unaligned WRITE or WRITE_ZEROES does I/O outside DATA.
 * Both edge blocks are read before anything is written, so that a failed read leaves the device
 * unchanged.
 */
const STEP = { READ_HEAD: 0, READ_TAIL: 1, WRITE_HEAD: 2, WRITE_TAIL: 3, DATA: 4 } as const;
type Step = (typeof STEP)[keyof typeof STEP];

/**
 * The state of one NBD request. The session pools these objects, and each embeds its bio and its
 * lock request, so that the I/O path allocates nothing. BLOCK_STATUS uses this object but needs no
 * bio.
 */
export class ExportRequest implements BioOwner, RangeLockOwner {
  type = 0;
  flags = 0;
  cookieHigh = 0;
  cookieLow = 0;
  offset = 0;
  /** With extended headers, the exact offset as two 32-bit words, for the reply to echo. */
  offsetHigh = 0;
  offsetLow = 0;
  lengthBytes = 0;
  /**
   * For a split request, the number of bytes before the current part. `offset` and `lengthBytes`
   * describe only the current part.
   */
  doneBytes = 0;
  /** For a split request, the number of bytes after the current part. */
  remainingBytes = 0;
  /** The result as an errno, or 0. If the request was rejected, `rejection` gives the reason. */
  error = 0;
  rejection: Rejection = REJECTION.NONE;
  /** The device offset in bytes at which the request failed, or -1 if unknown. */
  errorOffset = -1;
  /** For BLOCK_STATUS, the length of the encoded reply in the slot. */
  statusBytes = 0;
  /** Arena offset of the request's buffer, or NO_SLOT. `slotBytesNeeded` describes the contents. */
  slot = NO_SLOT;
  readonly range = new BlockRange();
  /** For a READ with a structured reply, the data and hole extents of the range. */
  readonly extents = new ReadExtents();
  readonly arenaBytes: Uint8Array;
  /** Tracks whether timed-out I/O has pinned the slot. Replaced when the slot is quarantined. */
  bufferRef: BufferRef;

  private readonly owner: RequestOwner;
  private readonly target: Export;
  private readonly arena: Arena;
  private readonly style: ReplyStyle;
  private readonly origin: IoOrigin;
  private readonly bio = new Bio();
  private readonly rangeLock = new RangeLockRequest();
  private step: Step = STEP.DATA;
  // The operation and sector range of the DATA step, and the progress through that range.
  private op: ReqOp = REQ_OP.READ;
  private opFlags: number = REQ_FLAG.NONE;
  private sector = 0;
  private sectors = 0;
  private sectorsDone = 0;
  /**
   * The size limit for the next bio of a long TRIM or WRITE_ZEROES. The export's zeroing throttle
   * (bio-sizing.ts) sets the limit so that each bio completes quickly.
   */
  private maxBioSectors = MAX_SECTORS;
  private bioSubmittedMs = 0;
  private startedMs = 0;

  constructor(
    owner: RequestOwner,
    target: Export,
    arena: Arena,
    style: ReplyStyle,
    origin: IoOrigin,
  ) {
    this.origin = origin;
    this.bufferRef = new BufferRef(origin);
    this.bio.bufferRef = this.bufferRef;
    this.owner = owner;
    this.target = target;
    this.arena = arena;
    this.arenaBytes = arena.bytes;
    this.style = style;
    this.bio.owner = this;
    this.rangeLock.owner = this;
  }

  init(header: RequestHeader, rejection: Rejection, doneBytes = 0): void {
    assert(
      this.slot === NO_SLOT && !this.rangeLock.isEnqueued,
      'a request object was reused while in use',
    );
    this.type = header.type;
    this.flags = header.flags;
    this.cookieHigh = header.cookieHigh;
    this.cookieLow = header.cookieLow;
    this.offset = header.offset + doneBytes;
    // The length field of a FLUSH is ignored.
    this.lengthBytes = header.type === COMMAND.FLUSH ? 0 : header.lengthBytes - doneBytes;
    this.doneBytes = doneBytes;
    this.remainingBytes = 0;
    this.error = REJECTIONS[rejection].errno;
    this.rejection = rejection;
    this.errorOffset = -1;
    this.statusBytes = 0;
    this.bufferRef.reset();
    if (this.style !== REPLY_STYLE.SIMPLE) this.initStructuredReply(header);
    if (rejection !== REJECTION.NONE || header.type === COMMAND.FLUSH) return;
    if (header.type === COMMAND.BLOCK_STATUS) {
      this.range.set(0, 0, this.target.device.limits.logicalBlockSize);
      return;
    }
    this.range.set(this.offset, this.lengthBytes, this.target.device.limits.logicalBlockSize);
  }

  private initStructuredReply(header: RequestHeader): void {
    this.offsetHigh = header.offsetHigh;
    this.offsetLow = header.offsetLow;
    if (header.type !== COMMAND.READ || this.error !== 0) return;
    const isSingleChunk = (header.flags & COMMAND_FLAG.DF) !== 0;
    this.extents.scan(this.target.device, this.offset, this.lengthBytes, isSingleChunk);
  }

  /**
   * True for a WRITE, and for a READ unless the DF flag demands that the reply be a single chunk.
   */
  get isSplittable(): boolean {
    if (this.type === COMMAND.WRITE) return true;
    return this.type === COMMAND.READ && (this.flags & COMMAND_FLAG.DF) === 0;
  }

  get isSplit(): boolean {
    return this.doneBytes > 0 || this.remainingBytes > 0;
  }

  /**
   * True if the request was split and more parts remain, or if earlier parts of a READ have already
   * been sent.
   */
  get isPartiallyDone(): boolean {
    return this.remainingBytes > 0 || (this.doneBytes > 0 && this.type === COMMAND.READ);
  }

  /**
   * Shortens the request to a part that fits in `slotBytes` of memory, and records the rest in
   * `remainingBytes`. The part ends on a page boundary, so that no page is written in two pieces.
   * Any holes that were found for a READ are forgotten, and the part is sent as data.
   */
  splitToFit(slotBytes: number): void {
    const { range } = this;
    // Reserve one block of the slot as the buffer into which the edge blocks are read.
    const end = this.offset + slotBytes - range.blockBytes - range.headPadBytes;
    const partBytes = end - (end % PAGE_SIZE) - this.offset;
    assert(partBytes > 0 && partBytes < this.lengthBytes, 'invalid length for a shortened request');
    this.remainingBytes = this.lengthBytes - partBytes;
    this.lengthBytes = partBytes;
    range.set(this.offset, partBytes, range.blockBytes);
    this.extents.setAllData(this.offset);
  }

  /**
   * True if the whole READ was a hole when it arrived, so that it needs neither a slot nor a bio.
   */
  get isAllHole(): boolean {
    const { extents } = this;
    return this.style !== REPLY_STYLE.SIMPLE && extents.count === 1 && extents.isHole(0);
  }

  /** Sets the request's error from `rejection`, without completing the request. */
  reject(rejection: Rejection): void {
    this.rejection = rejection;
    this.error = REJECTIONS[rejection].errno;
  }

  /**
   * The memory that the request needs, which the session allocates all at once. A READ or WRITE
   * needs its covering blocks, an unaligned WRITE_ZEROES its two edge blocks, CACHE a scratch
   * buffer, and BLOCK_STATUS space for the reply.
   */
  get slotBytesNeeded(): number {
    if (this.lengthBytes === 0) return 0;
    switch (this.type) {
      case COMMAND.READ:
        return this.isAllHole ? 0 : this.range.alignedBytes;
      case COMMAND.BLOCK_STATUS:
        return BLOCK_STATUS_REPLY_BYTES;
      case COMMAND.CACHE:
        return this.range.alignedBytes < CACHE_BYTES ? this.range.alignedBytes : CACHE_BYTES;
      case COMMAND.WRITE:
        // An unaligned WRITE needs one more block, into which the edge blocks are read.
        return this.range.alignedBytes + (this.range.isAligned ? 0 : this.range.blockBytes);
      case COMMAND.WRITE_ZEROES:
        return this.range.isAligned ? 0 : 2 * this.range.blockBytes;
      default:
        return 0;
    }
  }

  /**
   * Arena offset of the client's first byte. The slot starts at a block boundary, so padding may
   * precede it.
   */
  get payloadOffset(): number {
    return this.slot + this.range.headPadBytes;
  }

  /**
   * Starts executing the request. The payload of a WRITE must already be in the slot. Completion is
   * reported through `onRequestDone`, possibly before this method returns.
   *
   * These requests succeed without I/O:
   *
   * - A request for an empty range.
   * - A READ that is entirely a hole.
   *
   * A FAST_ZERO request that cannot be fast is rejected.
   */
  start(): void {
    assert(this.error === 0, 'a rejected request was started');
    const { metrics } = this.target;
    if (metrics !== null) this.startedMs = metrics.clock.nowMs();
    this.opFlags = toBioFlags(this.flags);
    // Succeed without I/O if the range is empty. A FLUSH always has length 0, but is submitted anyway.
    if (this.lengthBytes === 0 && this.type !== COMMAND.FLUSH) {
      this.finish();
      return;
    }
    switch (this.type) {
      case COMMAND.READ:
        if (this.isAllHole) {
          this.finish();
          return;
        }
        this.setDataRange(REQ_OP.READ, this.range.alignedStart, this.range.alignedBytes);
        this.enterStep(STEP.DATA);
        return;
      case COMMAND.CACHE:
        this.setDataRange(REQ_OP.READ, this.range.alignedStart, this.range.alignedBytes);
        this.enterStep(STEP.DATA);
        return;
      case COMMAND.WRITE:
        this.setDataRange(REQ_OP.WRITE, this.range.alignedStart, this.range.alignedBytes);
        this.lockAlignedRange();
        return;
      case COMMAND.WRITE_ZEROES:
        if (this.isFastZero && !this.canZeroFast()) {
          this.reject(REJECTION.NOT_FAST);
          this.finish();
          return;
        }
        this.setDataRange(REQ_OP.WRITE_ZEROES, this.range.innerStart, this.range.innerBytes);
        this.lockAlignedRange();
        return;
      case COMMAND.TRIM:
        this.startTrim();
        return;
      default:
        assert(this.type === COMMAND.FLUSH, 'an unknown command passed validation');
        this.setDataRange(REQ_OP.FLUSH, 0, 0);
        this.step = STEP.DATA;
        this.submit(REQ_OP.FLUSH, 0, 0);
    }
  }

  private get isFastZero(): boolean {
    return (this.flags & COMMAND_FLAG.FAST_ZERO) !== 0;
  }

  /**
   * Returns true if the device can zero the range natively and quickly. Otherwise a request with
   * FAST_ZERO is rejected before any I/O. The result is false for an unaligned range, because edge
   * blocks need ordinary writes, and with NO_HOLE, because no device promises fast zeroing without
   * deallocating.
   *
   * If the device later fails the bio with EOPNOTSUPP despite its limits, `onError` writes zeros
   * instead of returning ENOTSUP. ENOTSUP would tell the client that nothing has changed, but some
   * legs of a mirror may already have zeroed the range.
   */
  private canZeroFast(): boolean {
    if (!this.range.isAligned || (this.flags & COMMAND_FLAG.NO_HOLE) !== 0) return false;
    const { maxWriteZeroesSectors, slowZeroes } = this.target.device.limits;
    return maxWriteZeroesSectors > 0 && slowZeroes !== true;
  }

  /**
   * Discards the whole blocks inside the range. TRIM is only a hint, so the request succeeds
   * without I/O if there is no such block or the device cannot discard.
   */
  private startTrim(): void {
    if (this.range.innerBytes === 0 || this.target.device.limits.maxDiscardSectors === 0) {
      this.finish();
      return;
    }
    this.range.shrinkToWholeBlocks();
    this.setDataRange(REQ_OP.DISCARD, this.range.alignedStart, this.range.alignedBytes);
    this.lockAlignedRange();
  }

  /**
   * Locks the blocks that cover the request's range, and then starts the first step. If the request
   * is long and block-aligned, takes no lock here, because `lockNextBio` locks the range of each
   * bio separately.
   *
   * The lock makes overlapping writes run one at a time, in arrival order. This has two effects:
   *
   * - If a client reconnects and resends a write, the resent write completes after the original.
   * - No other write can change an edge block between the read and the write of a
   *   read-modify-write.
   */
  private lockAlignedRange(): void {
    const { range } = this;
    this.step = STEP.READ_HEAD;
    if (this.isLong && range.isAligned) this.enterStep(STEP.DATA);
    else if (this.acquire(sectorsFloor(range.alignedStart), sectorsFloor(range.alignedBytes)))
      this.enterStep(STEP.READ_HEAD);
  }

  /**
   * Releases the current lock, then locks and submits the next bio of a long request. Other writers
   * therefore never wait for the whole request.
   */
  private lockNextBio(): void {
    if (this.rangeLock.isEnqueued) this.target.writeLock.release(this.rangeLock);
    this.maxBioSectors = this.target.zeroing.nextBioSectors;
    if (this.acquire(this.sector + this.sectorsDone, this.getNextBioSectors()))
      this.submitNextBio();
  }

  private acquire(start: number, sectors: number): boolean {
    this.rangeLock.start = start;
    this.rangeLock.end = start + sectors;
    this.rangeLock.exclusive = true;
    return this.target.writeLock.acquire(this.rangeLock);
  }

  onRangeGranted(): void {
    if (this.step === STEP.DATA) this.submitNextBio();
    else this.enterStep(STEP.READ_HEAD);
  }

  /**
   * True if the request is larger than 32 MiB. Such a TRIM, WRITE_ZEROES or CACHE can cover the
   * whole device and take hours.
   */
  private get isLong(): boolean {
    return this.lengthBytes > LIMIT.PAYLOAD_BYTES;
  }

  private enterStep(step: Step): void {
    const range = this.range;
    this.step = step;
    switch (step) {
      case STEP.READ_HEAD:
        if (range.hasHead)
          this.submitEdge(REQ_OP.READ, range.alignedStart, this.getHeadBlockOffset());
        else this.enterStep(STEP.READ_TAIL);
        return;
      case STEP.READ_TAIL:
        if (range.hasTail)
          this.submitEdge(REQ_OP.READ, range.tailBlockStart, this.getTailBlockOffset());
        else this.enterStep(STEP.WRITE_HEAD);
        return;
      case STEP.WRITE_HEAD:
        // For a WRITE, skip the separate writes of the edge blocks. They have been merged into the
        // WRITE's buffer, so the DATA step writes them too.
        if (this.type === COMMAND.WRITE) this.enterStep(STEP.DATA);
        else if (range.hasHead)
          this.submitEdge(REQ_OP.WRITE, range.alignedStart, this.getHeadBlockOffset());
        else this.enterStep(STEP.WRITE_TAIL);
        return;
      case STEP.WRITE_TAIL:
        if (range.hasTail)
          this.submitEdge(REQ_OP.WRITE, range.tailBlockStart, this.getTailBlockOffset());
        else this.enterStep(STEP.DATA);
        return;
      case STEP.DATA:
        if (this.sectorsDone === this.sectors) this.finish();
        else if (this.isLong && this.owner.shouldAbort) this.abort();
        else if (this.isLong && this.type !== COMMAND.CACHE) this.lockNextBio();
        else this.submitNextBio();
    }
  }

  /**
   * Handles the completion of the request's bio.
   *
   * If the bio failed, there are four cases:
   *
   * - A forwarder has lost its connection (REQUEUE), or the device holds its clients because another
   *   host has taken it over. The request waits as for a suspended device.
   * - The bio is a read, and a timed-out I/O still pins the slot. The session quarantines the slot,
   *   and the request is retried in a new one.
   * - The bio is a read, and a timed-out I/O pinned the slot but has since completed. The request
   *   is retried in the same slot.
   * - Any other failure goes to `onError`.
   */
  endIo(bio: Bio): void {
    assert(bio === this.bio, 'completion for a bio of another request');
    if (bio.op !== REQ_OP.FLUSH) this.target.biosInFlight -= 1;
    if (this.isLong && !hasData(bio.op))
      this.target.zeroing.onComplete(bio.sectors, this.bioSubmittedMs);
    if (bio.error !== 0) {
      const isHeld = this.target.isTakenOver() && this.target.suspension.isActive;
      if (bio.error === ERRNO.REQUEUE || isHeld) this.owner.onDeviceSuspended(this);
      else if (bio.op !== REQ_OP.READ || !this.bufferRef.wasPinned) this.onError(bio.error);
      else if (this.bufferRef.isPinned) this.owner.onBufferQuarantined(this);
      else this.retry();
      return;
    }
    switch (this.step) {
      case STEP.READ_HEAD:
        if (this.type === COMMAND.WRITE) {
          mergeHead(this.arena.bytes, this.slot, this.getHeadBlockOffset(), this.range);
        } else zeroHead(this.arena.bytes, this.getHeadBlockOffset(), this.range);
        this.enterStep(STEP.READ_TAIL);
        return;
      case STEP.READ_TAIL:
        if (this.type === COMMAND.WRITE) {
          mergeTail(this.arena.bytes, this.slot, this.getTailBlockOffset(), this.range);
        } else zeroTail(this.arena.bytes, this.getTailBlockOffset(), this.range);
        this.enterStep(STEP.WRITE_HEAD);
        return;
      case STEP.WRITE_HEAD:
        this.enterStep(STEP.WRITE_TAIL);
        return;
      case STEP.WRITE_TAIL:
        this.enterStep(STEP.DATA);
        return;
      case STEP.DATA:
        this.sectorsDone += bio.sectors;
        this.enterStep(STEP.DATA);
    }
  }

  /**
   * Gives up the slot after the session has quarantined it (taken it out of use while it is
   * pinned). The old BufferRef stays with that slot, and the request gets a new one.
   */
  detachBuffer(): void {
    // eslint-disable-next-line no-restricted-syntax -- allocates only after a device timeout
    this.bufferRef = new BufferRef(this.origin);
    this.bio.bufferRef = this.bufferRef;
    this.slot = NO_SLOT;
  }

  /**
   * Returns a copy of the slot for `resumeInSlot` to restore, which preserves a WRITE's payload and
   * any edge blocks. Returns null for READ and CACHE, whose data can be read again.
   */
  copyRetainedData(): Uint8Array | null {
    if (this.type === COMMAND.READ || this.type === COMMAND.CACHE) return null;
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a request loses its slot
    return this.arenaBytes.slice(this.slot, this.slot + this.slotBytesNeeded);
  }

  /**
   * Releases the write lock before a wait of unknown length, so that other requests are not
   * blocked.
   */
  releaseLock(): void {
    if (this.rangeLock.isEnqueued) this.target.writeLock.release(this.rangeLock);
  }

  /**
   * Continues an interrupted request in `slot`, after restoring the data from `copyRetainedData`.
   * Aborts the request instead if the client has disconnected in the meantime.
   */
  resumeInSlot(slot: number, retained: Uint8Array | null): void {
    this.slot = slot;
    if (retained !== null) this.arenaBytes.set(retained, slot);
    if (this.owner.isClientGone) this.abort();
    else this.retry();
  }

  /**
   * Stops the request without doing its remaining I/O, and completes it with ESHUTDOWN. If the
   * session has already stopped reading from the client, the session drops the request instead of
   * sending that error reply.
   */
  private abort(): void {
    this.reject(REJECTION.SHUTTING_DOWN);
    this.finish();
  }

  /**
   * Resumes after a timeout or suspension. No earlier I/O can still access the current slot. A READ
   * starts again from its beginning, and other commands keep their progress. A write that gave up
   * its lock locks again and rereads its edge blocks.
   */
  private retry(): void {
    this.bufferRef.reset();
    if (this.type === COMMAND.READ) this.sectorsDone = 0;
    const isRead = this.type === COMMAND.READ || this.type === COMMAND.CACHE;
    if (this.type === COMMAND.FLUSH) this.submit(REQ_OP.FLUSH, 0, 0);
    else if (isRead || this.rangeLock.isEnqueued) this.enterStep(this.step);
    else this.lockAlignedRange();
  }

  private onError(errno: number): void {
    if (this.step === STEP.DATA && errno === ERRNO.EOPNOTSUPP) {
      if (this.op === REQ_OP.WRITE_ZEROES) {
        this.op = REQ_OP.WRITE;
        this.enterStep(STEP.DATA);
        return;
      }
      // Report success if the device does not support DISCARD, because TRIM is only a hint.
      if (this.op === REQ_OP.DISCARD) errno = 0;
    }
    this.error = toDeviceFailure(errno);
    if (errno !== 0 && this.type !== COMMAND.FLUSH) this.errorOffset = this.getErrorOffset();
    this.finish();
  }

  private getErrorOffset(): number {
    let at = sectorsToBytes(this.sector + this.sectorsDone);
    if (this.step === STEP.READ_HEAD || this.step === STEP.WRITE_HEAD) at = this.offset;
    else if (this.step !== STEP.DATA) at = this.range.tailBlockStart;
    return at < this.offset ? this.offset : at;
  }

  private finish(): void {
    if (this.rangeLock.isEnqueued) this.target.writeLock.release(this.rangeLock);
    const { metrics } = this.target;
    if (metrics !== null) {
      const latencyMs = metrics.clock.nowMs() - this.startedMs;
      metrics.stats.record(
        commandToOp(this.type),
        sectorsFloor(this.lengthBytes),
        latencyMs,
        this.error,
      );
    }
    this.owner.onRequestDone(this);
  }

  private setDataRange(op: ReqOp, startBytes: number, lengthBytes: number): void {
    this.op = op;
    this.sector = sectorsFloor(startBytes);
    this.sectors = sectorsFloor(lengthBytes);
    this.sectorsDone = 0;
    this.maxBioSectors = MAX_SECTORS;
    // The export always advertises WRITE_ZEROES, so emulate the command with writes if the device has no
    // support.
    const limits = this.target.device.limits;
    if (op === REQ_OP.WRITE_ZEROES && limits.maxWriteZeroesSectors === 0) this.op = REQ_OP.WRITE;
  }

  private submitNextBio(): void {
    const sectors = this.getNextBioSectors();
    if (hasData(this.op)) {
      const isZeroing = this.type === COMMAND.WRITE_ZEROES;
      const page = isZeroing ? ZEROES : this.arena.bytes;
      const advancesInSlot = !isZeroing && this.type !== COMMAND.CACHE;
      const at = isZeroing ? 0 : this.slot + (advancesInSlot ? this.sectorsDone * SECTOR_SIZE : 0);
      this.bio.setBuffer(page, at, sectors * SECTOR_SIZE);
    }
    this.submit(this.op, this.sector + this.sectorsDone, sectors);
  }

  private getNextBioSectors(): number {
    const limits = this.target.device.limits;
    const left = this.sectors - this.sectorsDone;
    const maxSectors = Math.min(
      getMaxCommandSectors(this.type, this.op, limits),
      this.maxBioSectors,
    );
    if (left <= maxSectors) return left;
    const blockSectors = sectorsFloor(limits.logicalBlockSize);
    return maxSectors < blockSectors ? blockSectors : maxSectors - (maxSectors % blockSectors);
  }

  private submitEdge(op: ReqOp, startBytes: number, at: number): void {
    assert(this.slot !== NO_SLOT, 'a partial block has no buffer');
    this.bio.setBuffer(this.arena.bytes, at, this.range.blockBytes);
    this.submit(op, sectorsFloor(startBytes), sectorsFloor(this.range.blockBytes));
  }

  /**
   * Submits the request's bio to the device. If the device is suspended, submits nothing and hands
   * the request to the session, which continues it after the device resumes.
   *
   * The DISCARD and WRITE_ZEROES bios of a long request are counted in the export's zeroing
   * throttle. WRITE bios that emulate zeroing are not counted.
   */
  private submit(op: ReqOp, sector: number, sectors: number): void {
    if (this.target.suspension.isActive) {
      this.owner.onDeviceSuspended(this);
      return;
    }
    const bio = this.bio;
    bio.op = op;
    bio.flags = op === REQ_OP.READ || op === REQ_OP.FLUSH ? REQ_FLAG.NONE : this.opFlags;
    // An edge block is written back with a new checksum, which must not certify corrupt bytes.
    if (op === REQ_OP.READ && this.step !== STEP.DATA) bio.flags = REQ_FLAG.VERIFY;
    if (op !== REQ_OP.WRITE_ZEROES) bio.flags &= ~REQ_FLAG.NOUNMAP;
    bio.sector = sector;
    bio.sectors = sectors;
    if (!hasData(op)) bio.vecCount = 0;
    bio.error = 0;
    if (this.isLong && !hasData(op)) this.bioSubmittedMs = this.target.zeroing.onSubmit(sectors);
    if (op !== REQ_OP.FLUSH) this.target.biosInFlight += 1;
    this.target.device.submit(bio);
  }

  /**
   * Returns the arena offset of the buffer for the head block. A WRITE reads both edge blocks in
   * turn into one extra block after its data. WRITE_ZEROES has a separate buffer for each edge
   * block.
   */
  private getHeadBlockOffset(): number {
    return this.type === COMMAND.WRITE ? this.slot + this.range.alignedBytes : this.slot;
  }

  private getTailBlockOffset(): number {
    const offset = this.type === COMMAND.WRITE ? this.range.alignedBytes : this.range.blockBytes;
    return this.slot + offset;
  }
}

/**
 * Returns the operation under which an NBD command is counted in the I/O statistics. The result
 * reflects what the client requested, not the bios that carried out the request. CACHE counts as a
 * READ, and any command without a matching operation counts as a FLUSH.
 */
function commandToOp(type: number): ReqOp {
  switch (type) {
    case COMMAND.READ:
    case COMMAND.CACHE:
      return REQ_OP.READ;
    case COMMAND.WRITE:
      return REQ_OP.WRITE;
    case COMMAND.TRIM:
      return REQ_OP.DISCARD;
    case COMMAND.WRITE_ZEROES:
      return REQ_OP.WRITE_ZEROES;
    default:
      return REQ_OP.FLUSH;
  }
}

function toBioFlags(commandFlags: number): number {
  let flags: number = REQ_FLAG.NONE;
  if ((commandFlags & COMMAND_FLAG.FUA) !== 0) flags |= REQ_FLAG.FUA;
  if ((commandFlags & COMMAND_FLAG.NO_HOLE) !== 0) flags |= REQ_FLAG.NOUNMAP;
  return flags;
}
