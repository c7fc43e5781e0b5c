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

/** Memory for requests, used again: allocation is what a simulation spends most of its time on. */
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

/** A request of a client, from its call to its end. */
export class ClientOp implements BioOwner {
  readonly id: number;
  readonly op: ReqOp;
  readonly flags: number;
  readonly sector: number;
  readonly sectors: number;
  /** What a WRITE writes. */
  readonly value: SectorValue;
  /** The world's step of the call. */
  readonly submitStep: number;
  /** Failed attempts of the recorder at the call: one more excuses an error. */
  readonly storeFailuresAtSubmit: number;
  /** The client it is of; over connections: the one it was sent on. */
  origin: IoOrigin;
  /** The model's entries of a write, by sector. */
  entries: WriteEntry[] = [];
  submittedMs = 0;
  /** Losses of this life at the call. */
  errorSerialAtSubmit = 0;
  /** Something was still to be written again when it was called. */
  sawLostWrites = false;
  error = 0;
  isCompleted = false;
  /** What the model says to each sector a read has brought; set before the checkers look. */
  verdicts: ReadVerdict[] = [];
  /** How the memory is cut up. */
  vecSectors = 1;
  /** It is to be sent once more, with other memory. */
  onRetry: () => void = () => undefined;
  private bufferRef: BufferRef;
  /** At its end somebody could still use its memory: nobody has poisoned it. */
  private isStillReferenced = false;
  private pages: PagePool | null = null;
  private readonly bio = new Bio();
  private readonly onDone: (op: ClientOp) => void;

  constructor(
    spec: { op: ReqOp; flags: number; sector: number; sectors: number },
    id: number,
    value: SectorValue,
    submitStep: number,
    storeFailuresAtSubmit: number,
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
    this.storeFailuresAtSubmit = storeFailuresAtSubmit;
    this.origin = origin;
    this.bufferRef = new BufferRef(origin);
    this.onDone = onDone;
  }

  get isWrite(): boolean {
    return this.op !== REQ_OP.READ && this.op !== REQ_OP.FLUSH;
  }

  /** The value each sector holds once a write has taken effect. */
  get resultValue(): SectorValue {
    return this.op === REQ_OP.WRITE ? this.value : ZEROS;
  }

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

  endIo(bio: Bio): void {
    if (this.isCompleted) throw new Error('a bio has ended twice');
    if (bio.error !== 0 && this.op === REQ_OP.READ && this.bufferRef.wasPinned) {
      // As a session does: the memory is somebody else's until he says so; he may have by now.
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

  forEachReadSector(visit: (sector: number, value: SectorValue) => void): void {
    forEachSector(this.bio, (words, wordOffset, index) => {
      visit(this.sector + index, decodeSector(words, wordOffset, this.sector + index));
    });
  }

  /** Somebody was given up on who may still use its memory. */
  get isBufferReferenced(): boolean {
    return this.bufferRef.isPinned;
  }

  private quarantineBuffer(): void {
    const { page } = this.bio.ownVec(0);
    const { pages } = this;
    this.bufferRef.freeWhenUnpinned(() => pages?.put(page));
    this.bufferRef = new BufferRef(this.origin);
  }

  /** The memory is the client's again, and it writes what it likes into it; but for what is lent. */
  poison(): void {
    this.isStillReferenced = this.bufferRef.isPinned;
    if (this.isStillReferenced) return;
    if (this.bio.vecCount > 0) this.fill(GARBAGE);
  }

  /** False: somebody has written into memory that was no longer his. */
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

  /** Gives the memory back: nobody looks at it any more. */
  releaseBuffer(pages: PagePool): void {
    if (this.bio.vecCount === 0) return;
    if (this.bufferRef.isPinned) this.quarantineBuffer();
    else pages.put(this.bio.ownVec(0).page);
  }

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
