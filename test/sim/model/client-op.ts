/*
 * Represents the requests of the simulator's clients, and manages their buffers.
 *
 * A buffer is pinned while a leg that timed out may still access it, and a pinned buffer must not
 * be reused. After a request has completed, the simulator poisons the buffer by filling it with
 * `GARBAGE`, so that the checkers notice any later access by the mirror.
 *
 * A sector's "value" is a number that identifies the write that produced its content. The reference
 * model tracks which values each sector may hold, and a "step" is a unit of the model's logical
 * time.
 */

import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio, type BioOwner } from '../../../core/block/bio.ts';
import { opName, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { BufferRef, type IoOrigin } from '../../../core/block/buffer-ref.ts';
import {
  decodeSector,
  forEachSector,
  encodeSector,
  GARBAGE,
  getWordView,
  ZEROS,
  type SectorValue,
} from './content.ts';
import type { WriteEntry, ReadVerdict } from './model.ts';

/**
 * A pool of equally sized request buffers. Without reuse, a simulation would spend most of its time
 * on allocation.
 */
export class PagePool {
  private readonly free: Uint8Array[] = [];
  private readonly bytes: number;

  constructor(bytes: number) {
    this.bytes = bytes;
  }

  get(): Uint8Array {
    return this.free.pop() ?? new Uint8Array(this.bytes);
  }

  put(page: Uint8Array): void {
    this.free.push(page);
  }
}

/** One client request, from submission to completion. */
export class ClientOp implements BioOwner {
  readonly id: number;
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
  /** The value that a WRITE stores in each of its sectors (see content.ts). */
  readonly value: SectorValue;
  /** The simulation step at which the request was submitted. */
  readonly submitStep: number;
  /** The client that submitted the request or, over NBD, the connection on which it was sent. */
  origin: IoOrigin;
  /** For a write, the reference model's entry for each sector. */
  entries: WriteEntry[] = [];
  submittedMs = 0;
  /** The serial number of the mirror's latest writeback error when the request was submitted. */
  errorSerialAtSubmit = 0;
  /** True if, at submission, the mirror still had to rewrite data that a failed flush had lost. */
  sawLostWrites = false;
  error = 0;
  isCompleted = false;
  /** For a read, the reference model's verdict on each sector. Set before the checkers run. */
  verdicts: ReadVerdict[] = [];
  /** The number of sectors in each segment of the bio's buffer. */
  vecSectors = 1;
  /** Called when a read must be submitted again with a new buffer. */
  onRetry: () => void = () => undefined;
  private bufferRef: BufferRef;
  /** True if the buffer was still pinned at completion, and was therefore not poisoned. */
  private isStillReferenced = false;
  private pages: PagePool | null = null;
  private readonly bio = new Bio();
  private readonly onDone: (op: ClientOp) => void;

  constructor(
    spec: { op: ReqOp; flags: number; sector: number; sectors: number },
    id: number,
    value: SectorValue,
    submitStep: number,
    origin: IoOrigin,
    onDone: (op: ClientOp) => void,
  ) {
    this.op = spec.op;
    this.flags = spec.flags;
    this.sector = spec.sector;
    this.sectors = spec.sectors;
    this.id = id;
    this.value = value;
    this.submitStep = submitStep;
    this.origin = origin;
    this.bufferRef = new BufferRef(origin);
    this.onDone = onDone;
  }

  /** True for WRITE, WRITE_ZEROES and DISCARD. */
  get isWrite(): boolean {
    return this.op !== REQ_OP.READ && this.op !== REQ_OP.FLUSH;
  }

  /** The value each sector holds once a write has taken effect. */
  get resultValue(): SectorValue {
    return this.op === REQ_OP.WRITE ? this.value : ZEROS;
  }

  /** Prepares and returns the request's bio. A READ or WRITE takes a buffer from `pages`. */
  buildBio(pages: PagePool): Bio {
    const { bio, vecSectors } = this;
    this.pages = pages;
    bio.error = 0;
    bio.op = this.op;
    bio.flags = this.flags;
    bio.sector = this.sector;
    bio.sectors = this.sectors;
    bio.owner = this;
    bio.bufferRef = this.bufferRef;
    bio.vecCount = 0;
    if (this.op === REQ_OP.READ || this.op === REQ_OP.WRITE)
      this.setUpVecs(vecSectors, pages.get());
    return bio;
  }

  /**
   * Completes the request and calls `onDone`. The exception is a failed read whose buffer was
   * pinned by a leg that timed out: that read gives up its buffer and is resubmitted through
   * `onRetry`. Throws if the request has already completed.
   */
  endIo(bio: Bio): void {
    if (this.isCompleted) throw new Error('a bio completed twice');
    if (bio.error !== 0 && this.op === REQ_OP.READ && this.bufferRef.wasPinned) {
      // Retry with another buffer, as the NBD server does. The old buffer returns to the pool when
      // the leg has unpinned it, which may have happened already.
      if (this.bufferRef.isPinned) this.quarantineBuffer();
      else this.pages?.put(this.bio.ownVec(0).page);
      this.bufferRef.reset();
      this.onRetry();
      return;
    }
    this.isCompleted = true;
    this.error = bio.error;
    this.onDone(this);
  }

  /** Calls `visit` with the number and the decoded value of each sector in the buffer. */
  forEachReadSector(visit: (sector: number, value: SectorValue) => void): void {
    forEachSector(this.bio, (words, wordOffset, index) => {
      visit(this.sector + index, decodeSector(words, wordOffset, this.sector + index));
    });
  }

  /** True if a leg that timed out may still access the buffer. */
  get isBufferReferenced(): boolean {
    return this.bufferRef.isPinned;
  }

  /** Gives up the pinned buffer, which returns to the pool when it is unpinned. */
  private quarantineBuffer(): void {
    const { page } = this.bio.ownVec(0);
    const { pages } = this;
    this.bufferRef.freeWhenUnpinned(() => pages?.put(page));
    this.bufferRef = new BufferRef(this.origin);
  }

  /**
   * Overwrites the buffer, as a client may do after completion. Leaves a pinned buffer unchanged.
   */
  poison(): void {
    this.isStillReferenced = this.bufferRef.isPinned;
    if (this.isStillReferenced) return;
    if (this.bio.vecCount > 0) this.fill(GARBAGE);
  }

  /**
   * Returns false if the buffer was modified after `poison`. Only the first and last word of each
   * sector are checked. Always returns true if there is no buffer, or if `poison` skipped a pinned
   * buffer.
   */
  isStillPoisoned(): boolean {
    if (this.bio.vecCount === 0 || this.isStillReferenced) return true;
    const { page } = this.bio.ownVec(0);
    const words = getWordView(page);
    const end = (page.byteOffset + this.sectors * SECTOR_SIZE) / 4;
    for (let wordOffset = page.byteOffset / 4; wordOffset < end; wordOffset += 128) {
      if (words[wordOffset] !== GARBAGE || words[wordOffset + 127] !== GARBAGE) return false;
    }
    return true;
  }

  toString(): string {
    const fua = this.flags === 0 ? '' : ' FUA';
    const range = this.op === REQ_OP.FLUSH ? '' : ` ${this.sector}+${this.sectors}`;
    const value = this.op === REQ_OP.WRITE ? ` =${this.value}` : '';
    return `#${this.id} ${opName(this.op)}${fua}${range}${value}`;
  }

  /** Returns the buffer to the pool, immediately or as soon as it is unpinned. */
  releaseBuffer(pages: PagePool): void {
    if (this.bio.vecCount === 0) return;
    if (this.bufferRef.isPinned) this.quarantineBuffer();
    else pages.put(this.bio.ownVec(0).page);
  }

  /**
   * Splits `page` into the bio's segments, and fills them with the data of a WRITE, or with
   * `GARBAGE` for a READ.
   */
  private setUpVecs(vecSectors: number, page: Uint8Array): void {
    let index = 0;
    let offset = 0;
    for (let remaining = this.sectors; remaining > 0; remaining -= vecSectors) {
      const length = Math.min(remaining, vecSectors) * SECTOR_SIZE;
      const vec = this.bio.ownVec(index);
      vec.page = page;
      vec.offset = offset;
      vec.length = length;
      offset += length;
      index += 1;
    }
    this.bio.vecs = this.bio.ownVecs;
    this.bio.vecCount = index;
    this.fill(this.op === REQ_OP.WRITE ? this.value : GARBAGE);
  }

  private fill(value: SectorValue): void {
    forEachSector(this.bio, (words, wordOffset, index) => {
      encodeSector(words, wordOffset, value, this.sector + index);
    });
  }
}
