/*
 * Writes the data checksums of a RAID 1 mirror to its legs (the copies of the data). The caller is
 * the cleaner, the background task that afterward flushes the legs and marks regions as clean in
 * the write-intent bitmap. There are two jobs:
 *
 * - Saving writes the pending (changed) checksums from the in-memory `ChecksumTable` to every leg
 *   that stores checksums.
 * - Backfilling copies the whole checksum area to an in-sync leg that has no valid checksums, such
 *   as a leg that was just resynced. This may take several passes of the cleaner.
 *
 * In this file, sectors are counted within the checksum area. A unit is 8 sectors, or 1024
 * checksums.
 *
 * An I/O error here disables the leg's checksums, but never fails the leg. The next superblock
 * update records that those checksums are invalid, and the cleaner always writes such an update
 * before it marks a region as clean.
 */

import { ERRNO, errnoName } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_OP } from '../../block/op.ts';
import type { Leg } from '../legs/leg.ts';
import type { SectorRange } from '../format/layout.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import { isZero } from '../resync/compare-bytes.ts';
import type { ChecksumContext } from '../state.ts';
import { SECTORS_PER_UNIT, CHECKSUMS_PER_UNIT, type ChecksumTable } from './table.ts';
import type { ChecksumCache } from './cache.ts';
import { getChecksumArea, ChecksumIo } from './io.ts';

/**
 * The size of one backfill request: 1 MiB, which covers 1 GiB of data. Each pass of the cleaner
 * copies at most BACKFILL_CHUNKS_PER_PASS such chunks.
 */
const BACKFILL_CHUNK_SECTORS = 2048;
const BACKFILL_CHUNKS_PER_PASS = 16;

/**
 * The progress of a backfill. `reAddCount` is the number of times that the leg had been re-added to
 * the mirror when the backfill began. If that number changes, the progress is no longer valid.
 */
interface Backfill {
  readonly leg: Leg;
  readonly reAddCount: number;
  /** The first sector that has not been copied yet. Saving keeps the earlier sectors up to date. */
  nextSector: number;
}

/** Saves and backfills the checksums of one mirror. */
export class ChecksumWriteback {
  private readonly mirror: ChecksumContext;
  private readonly table: ChecksumTable;
  private readonly cache: ChecksumCache;
  private readonly sectors: number;
  private readonly ioPool: ChecksumIo[] = [];
  private currentBackfill: Backfill | null = null;
  /**
   * The legs on which checksum I/O has failed, with their `reAddCount` at that time. Such a leg is
   * not backfilled until it has been re-added.
   */
  private readonly failedLegs = new Map<Leg, number>();
  /**
   * The checksum sectors that were written to the legs since the cleaner's last successful flush.
   */
  private readonly unflushed: RegionBitset;
  /**
   * True if a failed sync (a flush or FUA write) may have dropped some of the `unflushed` sectors.
   */
  private mayHaveDropped = false;

  /** `sectors` is the number of checksum sectors for the whole mirror. */
  constructor(
    mirror: ChecksumContext,
    table: ChecksumTable,
    cache: ChecksumCache,
    sectors: number,
  ) {
    this.mirror = mirror;
    this.table = table;
    this.cache = cache;
    this.sectors = Math.ceil(sectors / SECTORS_PER_UNIT) * SECTORS_PER_UNIT;
    this.unflushed = new RegionBitset(sectors);
  }

  /** Returns true if the cleaner has to replace checksums that a failed sync may have dropped. */
  get needsRewrite(): boolean {
    return this.mayHaveDropped;
  }

  /**
   * Handles a flush or FUA write that failed on all in-sync legs. Marks all unflushed checksums as
   * unknown, so that their regions stay dirty until the sectors are written again. Otherwise the
   * next flush would succeed, the regions would become clean, and the old checksums on the legs
   * would reject good data.
   *
   * The backfill in progress starts over, and legs on which checksum I/O had failed may be
   * backfilled again.
   */
  handleFailedSync(): void {
    const { unflushed } = this;
    for (let sector = unflushed.next(0); sector >= 0; sector = unflushed.next(sector + 1)) {
      this.table.invalidate(sector, sector);
      this.mayHaveDropped = true;
    }
    this.currentBackfill = null;
    // Forget which legs failed a checksum write. The failed sync affected all legs, so a write that
    // failed during that outage does not show that one particular leg is faulty.
    this.failedLegs.clear();
  }

  /** True if some in-sync leg needs a backfill. */
  get needsBackfill(): boolean {
    return this.mirror.legs.some((leg) => this.legNeedsBackfill(leg));
  }

  /**
   * Writes each unit that has a pending sector for which `shouldSave` returns true, one unit after
   * the other, and then calls `done`.
   */
  save(shouldSave: (sector: number) => boolean, done: () => void): void {
    const { table } = this;
    let sector = table.nextPending(0);
    const next = (): void => {
      while (sector >= 0) {
        const unit = Math.floor(sector / SECTORS_PER_UNIT);
        const isSelected = shouldSave(sector);
        sector = table.nextPending(isSelected ? (unit + 1) * SECTORS_PER_UNIT : sector + 1);
        if (isSelected && this.saveUnit(unit, next)) return;
      }
      done();
    };
    next();
  }

  /**
   * Writes one unit to all legs that store it, and then drops the unit from the cache. Its sectors
   * leave the table, unless they have changed again during the write. Returns true if `done` will
   * be called. Returns false if no leg stores the unit, in which case its pending checksums have
   * been discarded.
   */
  private saveUnit(unit: number, done: () => void): boolean {
    const first = unit * SECTORS_PER_UNIT;
    const legs = this.mirror.legs.filter((leg) => this.storesSector(leg, first));
    const end = Math.min(first + SECTORS_PER_UNIT, this.unflushed.total);
    for (let sector = first; sector < end; sector += 1) {
      if (this.table.isPending(sector, sector)) this.unflushed.setRange(sector, sector);
    }
    this.table.beginWriteback(unit);
    let remaining = legs.length;
    const onDone = (): void => {
      remaining -= 1;
      if (remaining > 0) return;
      this.finishUnit(unit);
      done();
    };
    for (const [i, leg] of legs.entries()) this.mergeUnit(this.getIo(i), leg, unit, onDone);
    if (remaining === 0) this.finishUnit(unit);
    return remaining > 0;
  }

  private finishUnit(unit: number): void {
    this.table.finishWriteback(unit);
    this.cache.evict(unit);
  }

  /**
   * Returns true if the leg must receive changes to the sector, because its checksums are valid or
   * its backfill has passed the sector.
   */
  private storesSector(leg: Leg, sector: number): boolean {
    if (!leg.isActive || leg.device === null) return false;
    return (
      leg.hasChecksums ||
      (this.currentBackfill?.leg === leg && sector < this.currentBackfill.nextSector)
    );
  }

  /**
   * Reads a unit from one leg, replaces the checksums that are pending in the table, and writes the
   * unit back. An error disables the leg's checksums, and `done` is called in any case.
   */
  private mergeUnit(io: ChecksumIo, leg: Leg, unit: number, done: () => void): void {
    const range = { firstSector: unit * SECTORS_PER_UNIT, sectors: SECTORS_PER_UNIT };
    const onDone = (errno: number): void => {
      if (errno !== ERRNO.OK) this.disableChecksums(leg, errno);
      done();
    };
    io.start(leg, REQ_OP.READ, range, (errno) => {
      if (errno !== ERRNO.OK) {
        onDone(errno);
        return;
      }
      const { buffer, byteOffset } = io.bytes;
      const view = new DataView(buffer, byteOffset, sectorsToBytes(SECTORS_PER_UNIT));
      for (let i = 0; i < CHECKSUMS_PER_UNIT; i += 1) {
        const checksum = this.table.get(unit * CHECKSUMS_PER_UNIT + i, view.getUint32(i * 4, true));
        view.setUint32(i * 4, checksum, true);
      }
      io.start(leg, REQ_OP.WRITE, range, onDone);
    });
  }

  /**
   * Continues the backfill of one leg by a limited number of chunks, and then calls `done`. Does
   * nothing if no leg needs a backfill.
   */
  backfill(done: () => void): void {
    let steps = 0;
    const next = (): void => {
      steps += 1;
      const currentBackfill = this.selectBackfill();
      if (
        currentBackfill === null ||
        currentBackfill.nextSector >= this.sectors ||
        steps > BACKFILL_CHUNKS_PER_PASS
      )
        done();
      else this.backfillChunk(currentBackfill, next);
    };
    next();
  }

  /**
   * Returns the backfill in progress if it is still valid, and otherwise starts one for the next
   * leg in need. Returns null if there is no such leg.
   */
  private selectBackfill(): Backfill | null {
    const { currentBackfill } = this;
    const isSameAttachment =
      currentBackfill !== null && currentBackfill.leg.reAddCount === currentBackfill.reAddCount;
    if (isSameAttachment && this.legNeedsBackfill(currentBackfill.leg)) return currentBackfill;
    const leg = this.mirror.legs.find((candidate) => this.legNeedsBackfill(candidate));
    this.currentBackfill =
      leg === undefined ? null : { leg, reAddCount: leg.reAddCount, nextSector: 0 };
    return this.currentBackfill;
  }

  /**
   * Returns true if the leg is in sync, has space for checksums but no valid ones, and is not
   * excluded by `failedLegs`.
   */
  private legNeedsBackfill(leg: Leg): boolean {
    if (leg.hasChecksums || leg.state !== 'in-sync' || this.failedLegs.get(leg) === leg.reAddCount)
      return false;
    return getChecksumArea(this.mirror, leg) !== null;
  }

  /**
   * Copies the next chunk from a leg with valid checksums. If there is no such leg, writes zeros,
   * which mean that the checksums are unknown. A read error disables the checksums of the source
   * leg and leaves the chunk for the next attempt.
   */
  private backfillChunk(currentBackfill: Backfill, done: () => void): void {
    const sectors = Math.min(BACKFILL_CHUNK_SECTORS, this.sectors - currentBackfill.nextSector);
    const range = { firstSector: currentBackfill.nextSector, sectors };
    const io = this.getIo(0);
    const source = this.mirror.legs.find((leg) => leg.hasChecksums && leg.isActive);
    if (source === undefined) {
      io.reserve(sectorsToBytes(sectors)).fill(0);
      this.writeBackfillChunk(currentBackfill, range, done);
      return;
    }
    io.start(source, REQ_OP.READ, range, (errno) => {
      if (errno === ERRNO.OK) {
        this.writeBackfillChunk(currentBackfill, range, done);
        return;
      }
      this.disableChecksums(source, errno);
      done();
    });
  }

  /**
   * Writes the buffered chunk to the backfilled leg, and advances the backfill or, after an error,
   * disables the leg's checksums. A chunk of zeros uses WRITE_ZEROES if the leg supports that, so
   * that a sparse file stays sparse.
   */
  private writeBackfillChunk(
    currentBackfill: Backfill,
    range: SectorRange,
    done: () => void,
  ): void {
    const { leg } = currentBackfill;
    const io = this.getIo(0);
    const onDone = (errno: number): void => {
      if (errno === ERRNO.OK) currentBackfill.nextSector += range.sectors;
      else this.disableChecksums(leg, errno);
      done();
    };
    const canZero = (leg.device?.limits.maxWriteZeroesSectors ?? 0) > 0;
    if (!canZero || !isZero(io.bytes, sectorsToBytes(range.sectors))) {
      io.start(leg, REQ_OP.WRITE, range, onDone);
      return;
    }
    io.start(leg, REQ_OP.WRITE_ZEROES, range, (errno) => {
      if (errno === ERRNO.EOPNOTSUPP) io.start(leg, REQ_OP.WRITE, range, onDone);
      else onDone(errno);
    });
  }

  /**
   * Records a successful flush of all legs. Returns true if that flush has completed a backfill.
   * The leg's checksums are then in use, and the caller must record in the superblock that they are
   * valid.
   */
  onFlushed(): boolean {
    this.unflushed.clearAll();
    this.mayHaveDropped = false;
    const { currentBackfill } = this;
    if (currentBackfill === null || currentBackfill.nextSector < this.sectors) return false;
    this.currentBackfill = null;
    const { leg, reAddCount } = currentBackfill;
    if (leg.reAddCount !== reAddCount || !this.legNeedsBackfill(leg)) return false;
    leg.hasChecksums = true;
    this.cache.evictAll();
    return true;
  }

  /**
   * Stops using the checksums on a leg after an I/O error in its checksum area, and logs a warning.
   * Also empties the cache, cancels the leg's backfill, and adds the leg to `failedLegs`.
   */
  private disableChecksums(leg: Leg, errno: number): void {
    leg.hasChecksums = false;
    this.cache.evictAll();
    this.failedLegs.set(leg, leg.reAddCount);
    if (this.currentBackfill?.leg === leg) this.currentBackfill = null;
    const logFields = { device: this.mirror.name, leg: leg.name, error: errnoName(errno) };
    this.mirror.log.warn(
      logFields,
      'cannot write checksums to this leg; checksums are now disabled on it',
    );
  }

  private getIo(i: number): ChecksumIo {
    return (this.ioPool[i] ??= new ChecksumIo(this.mirror));
  }
}
