import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual } from './compare-bytes.ts';
import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** Who compares legs. */
export interface LegComparisonOwner {
  /** Every leg has answered. Called from the loop. */
  onLegsRead(): void;
}

/**
 * Reads one range from several legs at once, each into a buffer of its own, so that what they hold
 * can be compared. The caller holds a claim that keeps writes out until it has drawn its conclusions.
 */
export class LegComparison {
  /** As given to `start`. */
  legs: readonly Leg[] = [];
  sector = 0;
  sectors = 0;
  /** By place in `legs`: how its read ended. */
  readonly errors: number[] = [];
  private readonly mirror: Mirror;
  private readonly owner: LegComparisonOwner;
  private readonly reads: LegRead[] = [];
  /** By place in `legs`: how far their word went when they were asked. */
  private readonly trustAtSubmit: number[] = [];
  private pendingReads = 0;

  constructor(mirror: Mirror, owner: LegComparisonOwner) {
    this.mirror = mirror;
    this.owner = owner;
  }

  start(legs: readonly Leg[], sector: number, sectors: number, bufferBytes: number): void {
    assert(
      this.pendingReads === 0 && legs.length > 0,
      'a comparison is already running, or has no legs',
    );
    this.legs = legs;
    this.sector = sector;
    this.sectors = sectors;
    this.pendingReads = legs.length;
    const region = this.mirror.sectorToRegion(sector);
    for (const [i, leg] of legs.entries()) {
      this.errors[i] = ERRNO.OK;
      this.trustAtSubmit[i] = leg.getTrustLevel(region, region);
      const read = (this.reads[i] ??= new LegRead(this, i));
      read.start(this.mirror, leg, bufferBytes);
    }
  }

  getBuffer(legIndex: number): Uint8Array {
    const read = this.reads[legIndex];
    assert(read !== undefined, 'requested the data of a leg that was not read');
    return read.buffer;
  }

  onReadDone(legIndex: number, errno: number): void {
    this.errors[legIndex] = errno;
    this.pendingReads -= 1;
    if (this.pendingReads === 0) this.owner.onLegsRead();
  }

  /** Some leg is not as good as when it was asked: nothing follows from what it says. */
  get isOutdated(): boolean {
    const region = this.mirror.sectorToRegion(this.sector);
    return this.legs.some(
      (leg, i) => leg.getTrustLevel(region, region) < (this.trustAtSubmit[i] ?? 0),
    );
  }

  /** Every leg could be read. */
  get allSucceeded(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.OK);
  }

  /** The servers of all of them are out of reach. */
  get allUnreachable(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.ENOTCONN);
  }

  /** True when all legs that could be read hold the same. */
  get areEqual(): boolean {
    return this.isRangeEqual(0, sectorsToBytes(this.sectors));
  }

  /** The same for a part of it: multiples of 512 bytes. */
  isRangeEqual(from: number, end: number): boolean {
    const first = this.errors.indexOf(ERRNO.OK);
    if (first < 0) return true;
    return this.legs.every(
      (_, i) =>
        this.errors[i] !== ERRNO.OK ||
        i === first ||
        isEqual(this.getBuffer(first), this.getBuffer(i), from, end),
    );
  }

  /**
   * Place of a leg whose bytes may be taken where each leg's may: one that another agrees with, neither being a copy,
   * so that one rotten leg does not become the truth of all; else the first. All have been read.
   */
  chooseSourceIndex(): number {
    if (this.legs.length < 3) return 0;
    const bytes = sectorsToBytes(this.sectors);
    const legIndex = this.legs.findIndex((leg, i) =>
      this.legs.some(
        (other, j) =>
          j > i &&
          leg.hasVote &&
          other.hasVote &&
          isEqual(this.getBuffer(i), this.getBuffer(j), 0, bytes),
      ),
    );
    return Math.max(0, legIndex);
  }

  /** Lets the memory go; also when somebody may still write from it. */
  freeBuffers(): void {
    assert(this.pendingReads === 0, 'released the buffer of a read in flight');
    this.reads.length = 0;
  }
}

const NO_BYTES = new Uint8Array(0);

class LegRead implements DmIoOwner {
  buffer: Uint8Array = NO_BYTES;
  private readonly comparison: LegComparison;
  private readonly legIndex: number;
  private readonly request = new DmIoRequest();
  private leg: Leg | null = null;

  constructor(comparison: LegComparison, legIndex: number) {
    this.comparison = comparison;
    this.legIndex = legIndex;
    this.request.owner = this;
    this.request.op = REQ_OP.READ;
    this.request.flags = REQ_FLAG.NONE;
  }

  start(mirror: Mirror, leg: Leg, bufferBytes: number): void {
    assert(leg.device !== null, 'a leg without a device was to be compared');
    if (this.buffer.length !== bufferBytes || this.request.hasAbandonedIo) {
      this.buffer = mirror.allocate(bufferBytes);
      this.request.hasAbandonedIo = false;
    }
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    const { sector, sectors } = this.comparison;
    this.request.addRegion(leg.device, leg.startSector + sector, sectors);
    this.leg = leg;
    leg.beginIo();
    mirror.ioClient.submit(this.request);
  }

  dmIoDone(request: DmIoRequest): void {
    const { leg } = this;
    assert(leg !== null, 'a comparison read has no leg');
    leg.finishIo();
    this.leg = null;
    const errno = request.errorBits.isEmpty ? ERRNO.OK : (request.regions[0]?.error ?? ERRNO.EIO);
    this.comparison.onReadDone(this.legIndex, errno);
  }
}
