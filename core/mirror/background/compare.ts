/*
 * Reads the same range from several legs of a RAID 1 mirror and compares the data. The scrub uses
 * this to find corruption, and the resync uses it to avoid rewriting identical data after a crash.
 * A `legIndex` in this file is an index into `LegComparison.legs`.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual } from './compare-bytes.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';

export interface LegComparisonOwner {
  /** Called from the event loop when the reads of all legs have completed, successfully or not. */
  onLegsRead(): void;
}

/**
 * Reads one range from several legs in parallel, each into a separate buffer. The caller must hold
 * a range lock that excludes writes until it has finished using the result. The object can be
 * reused for further ranges.
 */
export class LegComparison {
  legs: readonly Leg[] = [];
  sector = 0;
  sectors = 0;
  /** The result of each leg's read, 0 or an errno, in the order of `legs`. */
  readonly errors: number[] = [];
  /** Legs that are not read, and that count as failing with this errno. The owner maintains the map. */
  readonly knownErrors: Map<Leg, number> = new Map();
  private readonly mirror: RepairContext;
  private readonly owner: LegComparisonOwner;
  private readonly reads: LegRead[] = [];
  /**
   * The trust level of each leg when its read was submitted, in the order of `legs`. The level is
   * highest if the leg's data for the range is known to be up to date, lower for any other in-sync
   * leg, and lowest otherwise.
   */
  private readonly trustAtSubmit: number[] = [];
  private pendingReads = 0;

  constructor(mirror: RepairContext, owner: LegComparisonOwner) {
    this.mirror = mirror;
    this.owner = owner;
  }

  /**
   * Submits the reads, and calls `onLegsRead` when all have completed. The range must lie within
   * one region of the mirror's bitmap, and fit into `bufferBytes`, the size of each leg's buffer.
   * `flags` are the REQ_FLAG values of the reads.
   */
  start(
    legs: readonly Leg[],
    sector: number,
    sectors: number,
    bufferBytes: number,
    flags: number = REQ_FLAG.NONE,
  ): void {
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
      const errno = this.knownErrors.get(leg);
      if (errno === undefined) read.start(this.mirror, leg, bufferBytes, flags);
      else this.failWithoutReading(i, errno);
    }
  }

  private failWithoutReading(legIndex: number, errno: number): void {
    this.mirror.loop.defer({ complete: () => this.onReadDone(legIndex, errno) });
  }

  getBuffer(legIndex: number): Uint8Array {
    const read = this.reads[legIndex];
    assert(read !== undefined, 'requested the data of a leg that was not read');
    return read.buffer;
  }

  /** Records the result of one leg's read. Only `LegRead` calls this. */
  onReadDone(legIndex: number, errno: number): void {
    this.errors[legIndex] = errno;
    this.pendingReads -= 1;
    if (this.pendingReads === 0) this.owner.onLegsRead();
  }

  /**
   * True if some leg has become less trustworthy since its read was submitted, for example because
   * the leg has failed. The caller must then discard the result.
   */
  get isOutdated(): boolean {
    const region = this.mirror.sectorToRegion(this.sector);
    return this.legs.some(
      (leg, i) => leg.getTrustLevel(region, region) < getItem(this.trustAtSubmit, i),
    );
  }

  get allSucceeded(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.OK);
  }

  /** True if every read failed because the leg's NBD server is unreachable. */
  get allUnreachable(): boolean {
    return this.legs.every((_, i) => this.errors[i] === ERRNO.DISCONNECTED);
  }

  get areEqual(): boolean {
    return this.isRangeEqual(0, sectorsToBytes(this.sectors));
  }

  /**
   * Returns true if all successful reads agree between the byte offsets `from` and `end`
   * (exclusive), which must be multiples of 512.
   */
  isRangeEqual(from: number, end: number): boolean {
    const first = this.errors.indexOf(ERRNO.OK);
    if (first < 0) return true;
    const getData = (legIndex: number): Uint8Array => this.getBuffer(legIndex).subarray(from, end);
    return this.legs.every(
      (_, i) =>
        this.errors[i] !== ERRNO.OK ||
        i === first ||
        this.mirror.compareBytes(getData(first), getData(i)) === 0,
    );
  }

  /**
   * Returns the index of the leg to copy from when any leg's data would be valid, as after a crash.
   * All reads must have succeeded.
   *
   * This is the first leg that agrees with another leg, so that one corrupt leg does not overwrite the
   * rest, or else the first leg. A leg whose data is merely a resync copy of another leg (`Leg.hasVote` is
   * false) does not count toward such a pair.
   */
  chooseSourceIndex(): number {
    const { legs } = this;
    const bytes = sectorsToBytes(this.sectors);
    const agreesWithAnother = (leg: Leg, i: number): boolean =>
      legs.some(
        (other, j) =>
          j !== i &&
          leg.hasVote &&
          other.hasVote &&
          isEqual(this.getBuffer(i), this.getBuffer(j), 0, bytes),
      );
    return legs.length < 3 ? 0 : Math.max(0, legs.findIndex(agreesWithAnother));
  }

  /**
   * Drops the buffers, so that the next comparison allocates new ones. This is also necessary when
   * a write that timed out may still use one of them.
   */
  freeBuffers(): void {
    assert(this.pendingReads === 0, 'released the buffer of a read in flight');
    this.reads.length = 0;
  }
}

const NO_BYTES = new Uint8Array(0);

/**
 * The read of one leg, with a buffer that is reused unless a read that timed out may still fill it.
 */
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
  }

  /**
   * Submits the read of the comparison's range from `leg`. Allocates a new buffer if the size has
   * changed or the old buffer may still be in use.
   */
  start(mirror: RepairContext, leg: Leg, bufferBytes: number, flags: number): void {
    assert(leg.device !== null, 'a leg without a device was to be compared');
    if (this.buffer.length !== bufferBytes || this.request.hasAbandonedIo) {
      this.buffer = mirror.allocate(bufferBytes, 'bulk');
      this.request.hasAbandonedIo = false;
    }
    this.request.flags = flags;
    this.request.memory.setBytes(this.buffer, 0);
    this.request.clearRegions();
    const { sector, sectors } = this.comparison;
    this.request.addRegion(leg.device, sector, sectors);
    this.leg = leg;
    leg.beginIo();
    mirror.ioClient.submit(this.request);
  }

  dmIoDone(request: DmIoRequest): void {
    const { leg } = this;
    assert(leg !== null, 'a comparison read has no leg');
    leg.finishIo();
    this.leg = null;
    const errno = request.errorBits.isEmpty ? ERRNO.OK : getItem(request.regions, 0).error;
    this.comparison.onReadDone(this.legIndex, errno);
  }
}

/*
 * Decides whether a resync or scrub may read a region past the page cache of the legs.
 *
 * A scrub that reads cached data says nothing about the disk. Both tasks also read each block only
 * once, so caching their reads would cost a copy and evict the data that clients use.
 */

/**
 * Returns REQ_FLAG.BACKGROUND if all writes to the region are durable, and otherwise no flag. The
 * cache may be the only place that has an unflushed or lost write. Reading past a dirty page would
 * also make the kernel write that page back, while it blocks all other writes to the file.
 */
export function chooseBackgroundReadFlags(mirror: RepairContext, region: number): number {
  const { regionStates } = mirror;
  const needsCache =
    regionStates.isUnflushed(region) ||
    regionStates.inconsistent.test(region) ||
    regionStates.hasLostWritesIn(region);
  return needsCache ? REQ_FLAG.NONE : REQ_FLAG.BACKGROUND;
}
