import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual } from './compare-bytes.ts';
import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** Who compares legs. */
export interface LegComparisonOwner {
  /** Every leg has answered. Called from the loop. */
  legsRead(): void;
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
  private readonly set: Mirror;
  private readonly owner: LegComparisonOwner;
  private readonly reads: LegRead[] = [];
  /** By place in `legs`: how far their word went when they were asked. */
  private readonly trust: number[] = [];
  private pending = 0;

  constructor(set: Mirror, owner: LegComparisonOwner) {
    this.set = set;
    this.owner = owner;
  }

  start(legs: readonly Leg[], sector: number, sectors: number, bufferBytes: number): void {
    assert(
      this.pending === 0 && legs.length > 0,
      'a comparison is already running, or has no legs',
    );
    this.legs = legs;
    this.sector = sector;
    this.sectors = sectors;
    this.pending = legs.length;
    const region = this.set.regionOf(sector);
    for (const [i, leg] of legs.entries()) {
      this.errors[i] = ERRNO.OK;
      this.trust[i] = leg.trustIn(region, region);
      const read = (this.reads[i] ??= new LegRead(this, i));
      read.start(this.set, leg, bufferBytes);
    }
  }

  bytesOf(place: number): Uint8Array {
    const read = this.reads[place];
    assert(read !== undefined, 'requested the data of a leg that was not read');
    return read.buffer;
  }

  ended(place: number, errno: number): void {
    this.errors[place] = errno;
    this.pending -= 1;
    if (this.pending === 0) this.owner.legsRead();
  }

  /** Some leg is not as good as when it was asked: nothing follows from what it says. */
  get isOutdated(): boolean {
    const region = this.set.regionOf(this.sector);
    return this.legs.some((leg, i) => leg.trustIn(region, region) < (this.trust[i] ?? 0));
  }

  /** Every leg could be read. */
  get isWhole(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.OK);
  }

  /** The servers of all of them are out of reach. */
  get areAway(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.ENOTCONN);
  }

  /** True when all legs that could be read hold the same. */
  get areEqual(): boolean {
    return this.areEqualIn(0, bytesOfSectors(this.sectors));
  }

  /** The same for a part of it: multiples of 512 bytes. */
  areEqualIn(from: number, end: number): boolean {
    const first = this.errors.indexOf(ERRNO.OK);
    if (first < 0) return true;
    return this.legs.every(
      (_, i) =>
        this.errors[i] !== ERRNO.OK ||
        i === first ||
        isEqual(this.bytesOf(first), this.bytesOf(i), from, end),
    );
  }

  /**
   * Place of a leg whose bytes may be taken where each leg's may: one that another agrees with, neither being a copy,
   * so that one rotten leg does not become the truth of all; else the first. All have been read.
   */
  firstOfTwo(): number {
    if (this.legs.length < 3) return 0;
    const bytes = bytesOfSectors(this.sectors);
    const place = this.legs.findIndex((leg, i) =>
      this.legs.some(
        (other, j) =>
          j > i &&
          leg.hasVote &&
          other.hasVote &&
          isEqual(this.bytesOf(i), this.bytesOf(j), 0, bytes),
      ),
    );
    return Math.max(0, place);
  }

  /** Lets the memory go; also when somebody may still write from it. */
  drop(): void {
    assert(this.pending === 0, 'released the buffer of a read in flight');
    this.reads.length = 0;
  }
}

const NO_BYTES = new Uint8Array(0);

class LegRead implements DmIoOwner {
  buffer: Uint8Array = NO_BYTES;
  private readonly reads: LegComparison;
  private readonly place: number;
  private readonly request = new DmIoRequest();
  private leg: Leg | null = null;

  constructor(reads: LegComparison, place: number) {
    this.reads = reads;
    this.place = place;
    this.request.owner = this;
    this.request.op = REQ_OP.READ;
    this.request.flags = REQ_FLAG.NONE;
  }

  start(set: Mirror, leg: Leg, bufferBytes: number): void {
    assert(leg.device !== null, 'a leg without a device was to be compared');
    if (this.buffer.length !== bufferBytes || this.request.isLate) {
      this.buffer = set.memory(bufferBytes);
      this.request.isLate = false;
    }
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    const { sector, sectors } = this.reads;
    this.request.addRegion(leg.device, leg.startSector + sector, sectors);
    this.leg = leg;
    leg.enter();
    set.client.submit(this.request);
  }

  dmIoDone(request: DmIoRequest): void {
    const { leg } = this;
    assert(leg !== null, 'a comparison read has no leg');
    leg.leave();
    this.leg = null;
    const errno = request.errorBits.isEmpty ? ERRNO.OK : (request.regions[0]?.error ?? ERRNO.EIO);
    this.reads.ended(this.place, errno);
  }
}
