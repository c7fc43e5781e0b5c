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
import { COMMAND, COMMAND_FLAG, LIMIT } from '../nbd/proto.ts';
import type { RequestHeader } from '../nbd/wire.ts';
import { toBioFlags, commandToOp } from './command-op.ts';
import type { Export } from './export.ts';
import { CACHE_BYTES, getMaxCommandSectors, ZEROES } from './bio-sizing.ts';
import { ReadExtents } from './read-extents.ts';
import { BlockRange, mergeHead, mergeTail, zeroHead, zeroTail } from './block-range.ts';
import { REJECTION, REJECTIONS, type Rejection } from './rejections.ts';

/** Memory of a BLOCK_STATUS's reply: two chunks of 64 extents of 16 bytes, and their heads. */
export const BLOCK_STATUS_REPLY_BYTES = 4096;

/** Who is told when a request is done: `request.error` says how. From start() or from the loop. */
export interface RequestOwner {
  onRequestDone(request: ExportRequest): void;
  /** What was read into its slot is worth nothing, as somebody may still write there: `moveTo` another. */
  onBufferQuarantined(request: ExportRequest): void;
  /** Its device is suspended: `putOff`, and `moveTo` when it is resumed. */
  onDeviceSuspended(request: ExportRequest): void;
  /** Nobody is to be kept waiting by what is still to do of a long request. */
  readonly shouldAbort: boolean;
  /** He hears no answer, and may have had one elsewhere: what waited meanwhile must not be done any more. */
  readonly isClientGone: boolean;
}

/**
 * What a request is at. Only a write or a zeroing that is not on block borders has more than DATA:
 * both edges are read before anything is written, so a failed read leaves the device untouched.
 */
const STEP = { READ_HEAD: 0, READ_TAIL: 1, WRITE_HEAD: 2, WRITE_TAIL: 3, DATA: 4 } as const;
type Step = (typeof STEP)[keyof typeof STEP];

/**
 * One NBD request as bios, one after the other: usually exactly one (BLOCK_STATUS: none). Pooled by its session; the
 * bio and the range claim live inside.
 */
export class ExportRequest implements BioOwner, RangeLockOwner {
  type = 0;
  flags = 0;
  cookieHigh = 0;
  cookieLow = 0;
  offset = 0;
  /** Extended headers: the offset as it came, for the reply. */
  offsetHigh = 0;
  offsetLow = 0;
  lengthBytes = 0;
  /** Of one that goes in parts: the client's bytes before and behind this part. */
  doneBytes = 0;
  remainingBytes = 0;
  /** An errno; `fault` says why when it was refused. */
  error = 0;
  rejection: Rejection = REJECTION.NONE;
  /** Where on the device it failed; -1: that is not known. */
  errorOffset = -1;
  /** BLOCK_STATUS: bytes of the reply in the slot. */
  statusBytes = 0;
  /** Arena slot of the covering blocks (a READ's or WRITE's) or of two edge blocks (a zeroing's). */
  slot = NO_SLOT;
  readonly range = new BlockRange();
  /** A READ's: what of it is worth no bytes on the wire. */
  readonly extents = new ReadExtents();
  readonly arenaBytes: Uint8Array;
  /** Of its memory; a new one when the memory had to be left to somebody. */
  bufferRef: BufferRef;

  private readonly owner: RequestOwner;
  private readonly target: Export;
  private readonly arena: Arena;
  private readonly style: ReplyStyle;
  private readonly origin: IoOrigin;
  private readonly bio = new Bio();
  private readonly rangeLock = new RangeLockRequest();
  private step: Step = STEP.DATA;
  // The work of step DATA: one range, cut to what the device takes at once.
  private op: ReqOp = REQ_OP.READ;
  private opFlags: number = REQ_FLAG.NONE;
  private sector = 0;
  private sectors = 0;
  private sectorsDone = 0;
  /** Of a long zeroing: what its next piece may have, and when the last one was sent. */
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

  /** Takes over what the client said, but for the first `doneBytes`; without a fault the range is inside the export. */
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
    // What a client says there of a FLUSH is ignored.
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

  /** It may be done in parts. "DF": not where the client wants all in one chunk. */
  get isSplittable(): boolean {
    if (this.type === COMMAND.WRITE) return true;
    return this.type === COMMAND.READ && (this.flags & COMMAND_FLAG.DF) === 0;
  }

  get isSplit(): boolean {
    return this.doneBytes > 0 || this.remainingBytes > 0;
  }

  /** There are bytes to come, or of a READ some have left: no answer would be true of the whole. */
  get isPartiallyDone(): boolean {
    return this.remainingBytes > 0 || (this.doneBytes > 0 && this.type === COMMAND.READ);
  }

  /** Only as much as `slotBytes` of memory are enough for. The part ends with a page, so none is written in two. */
  splitToFit(slotBytes: number): void {
    const { range } = this;
    // One block is for what is read of the edges.
    const end = this.offset + slotBytes - range.blockBytes - range.headPadBytes;
    const partBytes = end - (end % PAGE_SIZE) - this.offset;
    assert(partBytes > 0 && partBytes < this.lengthBytes, 'invalid length for a shortened request');
    this.remainingBytes = this.lengthBytes - partBytes;
    this.lengthBytes = partBytes;
    range.set(this.offset, partBytes, range.blockBytes);
    this.extents.setAllData(this.offset);
  }

  /** A READ that needs no bytes: the device said so when it came. */
  get isAllHole(): boolean {
    const { extents } = this;
    return this.style !== REPLY_STYLE.SIMPLE && extents.count === 1 && extents.isHole(0);
  }

  reject(rejection: Rejection): void {
    this.rejection = rejection;
    this.error = REJECTIONS[rejection].errno;
  }

  /** Memory the request needs, all of it at once; it never asks for more later. */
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
        // One block more, for what is read of the edges.
        return this.range.alignedBytes + (this.range.isAligned ? 0 : this.range.blockBytes);
      case COMMAND.WRITE_ZEROES:
        return this.range.isAligned ? 0 : 2 * this.range.blockBytes;
      default:
        return 0;
    }
  }

  /** Where in the arena the client's bytes are: placed in the slot as they lie on the disk. */
  get payloadOffset(): number {
    return this.slot + this.range.headPadBytes;
  }

  /** Begins; a WRITE's payload is in its slot. Ends by `onRequestDone`, perhaps from inside. */
  start(): void {
    assert(this.error === 0, 'a refused request was started');
    const { metrics } = this.target;
    if (metrics !== null) this.startedMs = metrics.clock.nowMs();
    this.opFlags = toBioFlags(this.flags);
    // Who may only read has nothing to flush, and an error of that is the device's that stands on this one.
    if (this.lengthBytes === 0 && (this.type !== COMMAND.FLUSH || this.target.isStackedOn)) {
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
   * "FAST_ZERO": refused at once unless the device zeroes by itself, and without writing edges. That
   * keeping the space is fast too, no device promises. What a device refuses in spite of its limits is
   * written, not refused: of a mirror some legs may have done it, and ENOTSUP says nothing changed.
   */
  private canZeroFast(): boolean {
    if (!this.range.isAligned || (this.flags & COMMAND_FLAG.NO_HOLE) !== 0) return false;
    const { maxWriteZeroesSectors, slowZeroes } = this.target.device.limits;
    return maxWriteZeroesSectors > 0 && slowZeroes !== true;
  }

  /** "NBD_CMD_TRIM" is a hint: rounded inwards, and nothing at all where nothing can be done. */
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
   * What changes the same blocks goes one after the other, as it came: what is sent again ends behind its
   * first copy, and the bytes that a read-modify-write writes back are still its neighbours'.
   */
  private lockAlignedRange(): void {
    const { range } = this;
    this.step = STEP.READ_HEAD;
    if (this.isLong && range.isAligned) this.enterStep(STEP.DATA);
    else if (this.acquire(sectorsFloor(range.alignedStart), sectorsFloor(range.alignedBytes)))
      this.enterStep(STEP.READ_HEAD);
  }

  /** Nobody waits for all of a long one: it claims what it does next. */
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

  /** TRIM, WRITE_ZEROES and CACHE may be of the whole device, and take hours. */
  private get isLong(): boolean {
    return this.lengthBytes > LIMIT.PAYLOAD_BYTES;
  }

  /** Submits the step's bio, or goes on to the next step when this one has none. */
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
        // A WRITE writes its edges with its middle, in one piece.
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

  endIo(bio: Bio): void {
    assert(bio === this.bio, 'completion for a bio of another request');
    if (this.isLong && !hasData(bio.op))
      this.target.zeroing.onComplete(bio.sectors, this.bioSubmittedMs);
    if (bio.error !== 0) {
      if (bio.op !== REQ_OP.READ || !this.bufferRef.wasPinned) this.onError(bio.error);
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

  /** Its memory is left to others: it has none now. */
  detachBuffer(): void {
    // eslint-disable-next-line no-restricted-syntax -- once for each request whose device did not answer
    this.bufferRef = new BufferRef(this.origin);
    this.bio.bufferRef = this.bufferRef;
    this.slot = NO_SLOT;
  }

  /** What its slot has that is not to be read again: a WRITE's payload, an edge that was read; null: nothing. */
  copyRetainedData(): Uint8Array | null {
    if (this.type === COMMAND.READ || this.type === COMMAND.CACHE) return null;
    // eslint-disable-next-line no-restricted-syntax -- once for each request that lost its memory half-way
    return this.arenaBytes.slice(this.slot, this.slot + this.slotBytesNeeded);
  }

  /** It will wait, and nobody for it: its memory is for others, too. */
  releaseLock(): void {
    if (this.rangeLock.isEnqueued) this.target.writeLock.release(this.rangeLock);
  }

  /** Goes on in another slot, with what was kept of the lost one; begins a READ anew. */
  resumeInSlot(slot: number, retained: Uint8Array | null): void {
    this.slot = slot;
    if (retained !== null) this.arenaBytes.set(retained, slot);
    if (this.owner.isClientGone) this.abort();
    else this.retry();
  }

  /** Ends as it is, without an answer. */
  private abort(): void {
    this.reject(REJECTION.SHUTTING_DOWN);
    this.finish();
  }

  /** A device was given up on, or suspended; by now it has ended, or the memory is another. */
  private retry(): void {
    this.bufferRef.reset();
    // What a READ had is gone with its memory; what others have done is done.
    if (this.type === COMMAND.READ) this.sectorsDone = 0;
    const isRead = this.type === COMMAND.READ || this.type === COMMAND.CACHE;
    if (isRead || this.rangeLock.isEnqueued) this.enterStep(this.step);
    else this.lockAlignedRange();
  }

  private onError(errno: number): void {
    if (this.step === STEP.DATA && errno === ERRNO.EOPNOTSUPP) {
      if (this.op === REQ_OP.WRITE_ZEROES) {
        this.op = REQ_OP.WRITE;
        this.enterStep(STEP.DATA);
        return;
      }
      // A hint that was not taken is no error.
      if (this.op === REQ_OP.DISCARD) errno = 0;
    }
    this.error = errno;
    if (errno !== 0 && this.type !== COMMAND.FLUSH) this.errorOffset = this.getErrorOffset();
    this.finish();
  }

  /** The first byte of the client's in what failed. */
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
    // "NBD_CMD_WRITE_ZEROES" must work whatever the device can: else zeros are written.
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

  /** What is left, or the most the device takes at once, in whole blocks. */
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

  private submit(op: ReqOp, sector: number, sectors: number): void {
    // A FLUSH holds nothing: the device keeps it back.
    if (this.target.suspension.isActive && op !== REQ_OP.FLUSH) {
      this.owner.onDeviceSuspended(this);
      return;
    }
    const bio = this.bio;
    bio.op = op;
    bio.flags = op === REQ_OP.READ || op === REQ_OP.FLUSH ? REQ_FLAG.NONE : this.opFlags;
    if (op !== REQ_OP.WRITE_ZEROES) bio.flags &= ~REQ_FLAG.NOUNMAP;
    bio.sector = sector;
    bio.sectors = sectors;
    if (!hasData(op)) bio.vecCount = 0;
    bio.error = 0;
    if (this.isLong && !hasData(op)) this.bioSubmittedMs = this.target.zeroing.onSubmit(sectors);
    this.target.device.submit(bio);
  }

  /** A WRITE's edges are both read behind its cover, one after the other; a zeroing has a place each. */
  private getHeadBlockOffset(): number {
    return this.type === COMMAND.WRITE ? this.slot + this.range.alignedBytes : this.slot;
  }

  private getTailBlockOffset(): number {
    const offset = this.type === COMMAND.WRITE ? this.range.alignedBytes : this.range.blockBytes;
    return this.slot + offset;
  }
}
