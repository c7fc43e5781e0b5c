/*
 * Copies the whole checksum area to the legs of a RAID 1 mirror that have no valid checksums. Such
 * a backfill is the last step of a resync, so that a leg is not in sync until it has checksums. An
 * in-sync leg needs a backfill when checksums are turned on.
 *
 * If no leg has valid checksums, the area is zeroed instead. All checksums are then unknown, and
 * all written regions become uncovered (coverage.ts).
 *
 * In this file, sectors are counted within the checksum area. The writeback (writeback.ts) calls
 * `copyNext` between its own writes, and keeps the part that has been copied up to date.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_OP } from '../../block/op.ts';
import type { SectorRange } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import { isZero } from '../background/compare-bytes.ts';
import type { ChecksumContext } from '../state.ts';
import { ChecksumIo, getChecksumArea } from './io.ts';
import type { ChecksumState } from './settlement.ts';
import { areChecksumsUnused } from '../background/zero-map.ts';

/** The maximum size of one request: 1 MiB, which covers 1 GiB of data. */
const CHUNK_SECTORS = 2048;
/** The number of failed reads of one chunk at which the checksums of the source are given up. */
const MAX_READ_ATTEMPTS = 3;

interface Backfill {
  /** The leg's `reAddCount` at the start. */
  readonly reAddCount: number;
  /** The leg's `countSetbacks` at the start. If that changes, the backfill starts over. */
  readonly setbacks: number;
  nextSector: number;
  stage: 'copying' | 'copied' | 'flushing' | 'durable';
  failedReads: number;
}

/** Decides which legs store checksums, and backfills those that have none. */
export class ChecksumBackfill {
  private readonly state: ChecksumState;
  private readonly mirror: ChecksumContext;
  private readonly sectors: number;
  private readonly io: ChecksumIo;
  private readonly backfills = new Map<Leg, Backfill>();
  /**
   * The legs on which checksum I/O has failed, with their `reAddCount` at that time. Such a leg is
   * not backfilled until it has been re-added, or an outage of all legs has ended.
   */
  private readonly failedLegs = new Map<Leg, number>();
  /** True if a sync has failed on all legs since the last `onDisablingRecorded`. */
  private hasSeenOutage = false;
  private readonly onDisabled: () => void;
  /** True while the coverage already accounts for a zeroed area, so that it is reset only once. */
  private isBlank: boolean;

  /**
   * `sectors` is the size of the checksum area. `onDisabled` is called when a leg's checksums have
   * become invalid.
   */
  constructor(state: ChecksumState, sectors: number, onDisabled: () => void) {
    this.state = state;
    this.mirror = state.mirror;
    this.sectors = sectors;
    this.io = new ChecksumIo(state.mirror);
    this.onDisabled = onDisabled;
    this.isBlank = !this.hasValidLeg;
  }

  /** True if some leg has valid checksums. Such a leg is always in sync. */
  get hasValidLeg(): boolean {
    return this.mirror.legs.some(({ hasChecksums }) => hasChecksums);
  }

  get hasWork(): boolean {
    return this.mirror.legs.some((leg) => this.needsCopy(leg));
  }

  /** True if an in-sync leg needs only a flush before its checksums are valid. */
  get needsFlush(): boolean {
    return this.mirror.legs.some(
      (leg) =>
        leg.state === 'in-sync' && (this.findBackfill(leg)?.stage ?? 'copying') !== 'copying',
    );
  }

  lacksChecksums(leg: Leg): boolean {
    if (leg.hasChecksums || this.failedLegs.get(leg) === leg.reAddCount) return false;
    return getChecksumArea(this.mirror, leg) !== null;
  }

  isReadyForPromotion(leg: Leg): boolean {
    return !this.lacksChecksums(leg) || this.findBackfill(leg)?.stage === 'durable';
  }

  /** Returns true if the leg must receive changes to the sector. */
  storesSector(leg: Leg, sector: number): boolean {
    return leg.hasChecksums || sector < (this.findBackfill(leg)?.nextSector ?? 0);
  }

  private needsCopy(leg: Leg): boolean {
    const backfill = this.findBackfill(leg);
    if (backfill !== undefined) return backfill.stage === 'copying';
    return (leg.state === 'in-sync' || leg.isReadyForPromotion) && this.lacksChecksums(leg);
  }

  /** Returns the leg's backfill, unless the leg may have lost what it has received. */
  private findBackfill(leg: Leg): Backfill | undefined {
    const backfill = this.backfills.get(leg);
    if (backfill === undefined || !leg.isActive) return undefined;
    const isIntact =
      backfill.reAddCount === leg.reAddCount && backfill.setbacks === countSetbacks(leg);
    return isIntact ? backfill : undefined;
  }

  private dropLostBackfills(): void {
    for (const leg of this.backfills.keys())
      if (this.findBackfill(leg) === undefined) this.dropBackfill(leg);
  }

  /** Forgets a backfill. The leg may have been the only one to receive some checksums. */
  private dropBackfill(leg: Leg): void {
    if (this.backfills.delete(leg)) this.isBlank = false;
  }

  /**
   * Copies one chunk to the first leg that needs it. `hasWork` must be true. `done` is called from
   * the event loop with 0, or with an errno if the chunk could not be read and has to be retried.
   */
  copyNext(done: (errno: number) => void): void {
    this.dropLostBackfills();
    const leg = this.mirror.legs.find((candidate) => this.needsCopy(candidate));
    assert(leg !== undefined, 'no leg needs a checksum backfill');
    const backfill = this.findBackfill(leg) ?? this.startBackfill(leg);
    const sectors = Math.min(CHUNK_SECTORS, this.sectors - backfill.nextSector);
    const chunk = { firstSector: backfill.nextSector, sectors };
    const sources = this.mirror.legs.filter((candidate) => this.isSource(candidate));
    const source = sources[backfill.failedReads % sources.length];
    if (source === undefined && !this.isBlank) {
      this.isBlank = true;
      this.state.coverage.uncover(0, this.mirror.regions - 1);
    }
    // Copy holes and data separately, so that a sparse checksum area stays sparse.
    const isBlank = source === undefined || areChecksumsUnused(this.mirror, chunk);
    const extent = isBlank ? null : this.io.findExtent(source, chunk);
    const range = { ...chunk, sectors: extent?.sectors ?? sectors };
    if (isBlank || extent?.isHole === true) {
      this.writeChunk(leg, backfill, range, true, done);
      return;
    }
    this.io.start(source, REQ_OP.READ, range, (errno) => {
      backfill.failedReads = errno === ERRNO.OK ? 0 : backfill.failedReads + 1;
      if (backfill.failedReads >= MAX_READ_ATTEMPTS * sources.length) this.disable(source, errno);
      // A source that has failed in the meantime may have lost checksums that it had received.
      if (errno !== ERRNO.OK || !this.isSource(source)) done(errno);
      else {
        const isAllZeros = isZero(this.io.bytes, sectorsToBytes(range.sectors));
        this.writeChunk(leg, backfill, range, isAllZeros, done);
      }
    });
  }

  /** Returns true if the leg holds all stored checksums, even if they are not durable yet. */
  private isSource(leg: Leg): boolean {
    return this.storesSector(leg, this.sectors - 1);
  }

  private startBackfill(leg: Leg): Backfill {
    const setbacks = countSetbacks(leg);
    const backfill: Backfill = {
      reAddCount: leg.reAddCount,
      setbacks,
      nextSector: 0,
      stage: 'copying',
      failedReads: 0,
    };
    this.backfills.set(leg, backfill);
    return backfill;
  }

  private writeChunk(
    leg: Leg,
    backfill: Backfill,
    range: SectorRange,
    isBlank: boolean,
    done: (errno: number) => void,
  ): void {
    const { io } = this;
    const { reAddCount } = leg;
    const onDone = (errno: number): void => {
      if (errno === ERRNO.OK) backfill.nextSector += range.sectors;
      else if (leg.reAddCount === reAddCount) this.disable(leg, errno);
      assert(backfill.nextSector <= this.sectors, 'a backfill went beyond the checksum area');
      if (backfill.nextSector >= this.sectors) backfill.stage = 'copied';
      done(ERRNO.OK);
    };
    const write = (): void => {
      const lengthBytes = sectorsToBytes(range.sectors);
      if (isBlank) io.reserve(lengthBytes).fill(0, 0, lengthBytes);
      io.start(leg, REQ_OP.WRITE, range, onDone);
    };
    if (!isBlank || (leg.device?.limits.maxWriteZeroesSectors ?? 0) === 0) {
      write();
      return;
    }
    io.start(leg, REQ_OP.WRITE_ZEROES, range, (errno) => {
      if (errno === ERRNO.EOPNOTSUPP) write();
      else onDone(errno);
    });
  }

  onFlushStarted(): void {
    if (this.backfills.size === 0) return;
    for (const backfill of this.backfills.values())
      if (backfill.stage === 'copied') backfill.stage = 'flushing';
  }

  /**
   * Records a successful flush of all legs. Returns true if some in-sync leg has thereby got valid
   * checksums, which the caller must record in the superblock.
   */
  onFlushed(): boolean {
    if (this.backfills.size === 0) return false;
    let hasChanged = false;
    this.dropLostBackfills();
    for (const [leg, backfill] of this.backfills) {
      if (backfill.stage === 'flushing') backfill.stage = 'durable';
      hasChanged = this.enableIfComplete(leg) || hasChanged;
    }
    return hasChanged;
  }

  /** Starts using the leg's checksums, and returns true, if the leg is in sync and has them all. */
  enableIfComplete(leg: Leg): boolean {
    if (leg.state !== 'in-sync' || this.findBackfill(leg)?.stage !== 'durable') return false;
    this.backfills.delete(leg);
    leg.validateChecksums();
    this.isBlank = false;
    this.state.cache.evictAll();
    return true;
  }

  handleFailedSync(): void {
    for (const leg of this.backfills.keys()) this.dropBackfill(leg);
    this.hasSeenOutage = true;
  }

  /**
   * Notes that the superblocks have recorded the disabled checksums, so any outage of all legs is over.
   * A checksum write that failed in such an outage does not show that its leg is faulty, and the leg is
   * backfilled again.
   */
  onDisablingRecorded(): void {
    if (this.hasSeenOutage) this.failedLegs.clear();
    this.hasSeenOutage = false;
  }

  /** Gives up the checksums that a leg has received so far, so that it is backfilled again. */
  discard(leg: Leg): void {
    leg.invalidateChecksums();
    this.state.cache.evictAll();
    this.dropBackfill(leg);
  }

  /** Stops storing checksums on an active leg after an I/O error in its checksum area. */
  disable(leg: Leg, errno: number): void {
    if (!leg.isActive) return;
    this.discard(leg);
    this.failedLegs.set(leg, leg.reAddCount);
    this.mirror.log.warn(
      { device: this.mirror.name, leg: leg.name, error: errnoName(errno) },
      'cannot write checksums to this leg; checksums are now disabled on it',
    );
    this.onDisabled();
  }
}

/** Returns a number that increases whenever an error may have made the leg lose unflushed writes. */
function countSetbacks({ health: { errors } }: Leg): number {
  return errors.write + errors.flush + errors.resync;
}
