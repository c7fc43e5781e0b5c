/*
 * Finds the holes (ranges that are known to read as zeros) on the legs of a RAID 1 mirror, so that
 * resync and scrub need not read them.
 *
 * A local file reports its holes synchronously (`getAllocation`). An NBD server needs an
 * asynchronous query (`queryZeroes`), so the caller first runs `ZeroMap.query` for the whole range
 * and then looks up parts of it. The sector numbers that ZeroMap takes are relative to the start of
 * the mirror's data.
 */

import { assert, getItem } from '../../base/assert.ts';
import {
  MAX_QUERY_SECTORS,
  Extent,
  EXTENT_FLAG,
  ZeroQuery,
  type ZeroQueryOwner,
} from '../../block/extent.ts';
import type { Leg } from '../legs/leg.ts';
import { DATA_PER_CHECKSUM_SECTOR, type SectorRange } from '../format/layout.ts';
import type { RepairContext } from '../state.ts';
import type { Clock, Timer } from '../../base/ports.ts';

/**
 * The leg timeout watches only bios. A query that takes this long is therefore abandoned, and the range
 * counts as data, so that the owner continues with I/O that can time out (invariant I14).
 */
const QUERY_TIMEOUT_MS = 1000;

type Regions = Pick<RepairContext, 'dirtyLog' | 'regions' | 'sectorToRegion'>;

/** Returns the number of never-written regions from `first` on, up to `limit`. They contain only zeros. */
export function countUnwritten(mirror: Regions, first: number, limit: number): number {
  const end = Math.min(mirror.regions, first + limit);
  let region = first;
  while (region < end && mirror.dirtyLog.readsZeros(region)) region += 1;
  return region - first;
}

/** Returns true if a range of the checksum area belongs only to regions that were never written. */
export function areChecksumsUnused(
  mirror: Regions,
  { firstSector, sectors }: SectorRange,
): boolean {
  const first = mirror.sectorToRegion(firstSector * DATA_PER_CHECKSUM_SECTOR);
  const last = mirror.sectorToRegion((firstSector + sectors) * DATA_PER_CHECKSUM_SECTOR - 1);
  const count = Math.min(last + 1, mirror.regions) - first;
  return countUnwritten(mirror, first, count) >= count;
}

export interface ZeroMapOwner {
  /** Called from the event loop when all queried legs have replied. */
  onZeroMapReady(): void;
}

/**
 * The holes of several legs within one range. The owner must hold a range lock that excludes writes
 * for as long as it uses the results.
 */
export class ZeroMap {
  /** The extent that the last `countZeroes` call found, whether hole or data. */
  readonly extent = new Extent();
  private readonly owner: ZeroMapOwner;
  /** The granularity of the reported holes. */
  readonly blockSectors: number;
  private readonly legQueries: LegZeroQuery[] = [];
  private queryCount = 0;
  private pending = 0;
  private readonly clock: Clock;
  private timer: Timer | null = null;

  constructor(owner: ZeroMapOwner, clock: Clock, blockSectors: number) {
    this.clock = clock;
    this.owner = owner;
    this.blockSectors = blockSectors;
  }

  /**
   * Discards the previous results and queries those legs that need an asynchronous query. Returns
   * true if `onZeroMapReady` will be called, or false if no leg needed a query.
   */
  query(legs: readonly Leg[], sector: number, sectors: number): boolean {
    assert(this.pending === 0, 'a zero-extent query is already running');
    this.queryCount = 0;
    for (const leg of legs) {
      if (leg.device?.queryZeroes === undefined) continue;
      const legQuery = (this.legQueries[this.queryCount] ??= new LegZeroQuery(this));
      this.queryCount += 1;
      this.pending += 1;
      legQuery.start(leg, sector, sectors);
    }
    if (this.pending > 0) this.timer = this.clock.after(QUERY_TIMEOUT_MS, this.abandon);
    return this.pending > 0;
  }

  private readonly abandon = (): void => {
    for (const legQuery of this.legQueries.splice(0)) legQuery.isAbandoned = true;
    this.pending = this.queryCount = 0;
    this.owner.onZeroMapReady();
  };

  /** Discards the results, so that the queried legs count as all data. */
  forget(): void {
    this.queryCount = 0;
  }

  /**
   * Returns how many consecutive sectors from `sector` on are holes on all the legs. The result is
   * at most `sectors`, and a multiple of the logical block size.
   */
  countCommonZeroes(legs: readonly Leg[], sector: number, sectors: number): number {
    let zeroSectors = 0;
    while (zeroSectors < sectors) {
      let commonSectors = sectors - zeroSectors;
      for (const leg of legs)
        commonSectors = Math.min(
          commonSectors,
          this.countZeroes(leg, sector + zeroSectors, commonSectors),
        );
      if (commonSectors === 0) break;
      zeroSectors += commonSectors;
    }
    return zeroSectors;
  }

  /**
   * Returns how many consecutive sectors from `sector` on are a hole on one leg, in whole logical
   * blocks and at most `sectors`. If the result is 0, the leg may hold data there, and `extent`
   * gives the length of that extent. The result is also 0 from a failed flush of the leg until the
   * mirror has handled that error, because a hole may then be data that the leg has lost.
   */
  countZeroes(leg: Leg, sector: number, sectors: number): number {
    const { extent } = this;
    this.getExtent(leg, sector, sectors, extent);
    // A leg with an unhandled flush error may have lost data, so its holes are not trusted. The
    // caller reads instead, and that read waits until the error has been handled.
    if (leg.health.pendingFlushErrors > 0 || (extent.flags & EXTENT_FLAG.ZERO) === 0) return 0;
    return extent.sectors - (extent.sectors % this.blockSectors);
  }

  /**
   * Sets `extent` to the leg's extent that starts at `sector`, with a length from 1 to `sectors`. A
   * device that cannot report holes counts as all data.
   */
  getExtent(leg: Leg, sector: number, sectors: number, extent: Extent): void {
    for (let i = 0; i < this.queryCount; i += 1) {
      const legQuery = getItem(this.legQueries, i);
      if (legQuery.leg === leg) {
        legQuery.merged.getExtent(sector, sectors, extent);
        extent.isUnknown = !legQuery.isComplete;
        return;
      }
    }
    const { device } = leg;
    if (device?.getAllocation === undefined)
      extent.set(sectors, EXTENT_FLAG.DATA, device?.queryZeroes !== undefined);
    else device.getAllocation(sector, sectors, extent);
  }

  onQueryDone(): void {
    this.pending -= 1;
    if (this.pending > 0) return;
    this.timer?.cancel();
    this.owner.onZeroMapReady();
  }
}

/**
 * Queries the holes of one leg. A range above MAX_QUERY_SECTORS takes several consecutive queries.
 */
class LegZeroQuery implements ZeroQueryOwner {
  leg: Leg | null = null;
  isAbandoned = false;
  /** False if a reply was an error, or described only a part of its range. */
  isComplete = true;
  /** The holes from all replies so far. */
  readonly merged: ZeroQuery;
  private readonly query: ZeroQuery;
  private readonly zeroMap: ZeroMap;
  /** The end of the range (exclusive), as a sector of the leg's device. */
  private endSector = 0;

  constructor(zeroMap: ZeroMap) {
    this.zeroMap = zeroMap;
    this.merged = new ZeroQuery(this);
    this.query = new ZeroQuery(this);
  }

  start(leg: Leg, sector: number, sectors: number): void {
    this.leg = leg;
    this.isComplete = true;
    this.merged.count = 0;
    this.endSector = sector + sectors;
    leg.beginIo();
    this.queryFrom(leg, sector);
  }

  private queryFrom({ device }: Leg, sector: number): void {
    assert(device?.queryZeroes !== undefined, 'the leg does not support zero-extent queries');
    this.query.sector = sector;
    this.query.sectors = Math.min(this.endSector - sector, MAX_QUERY_SECTORS);
    device.queryZeroes(this.query);
  }

  /**
   * Adds the holes of one reply to `merged`, and then sends the next query or reports completion.
   * If the leg has failed in the meantime, the queries end and all of its holes are discarded.
   */
  onZeroQueryDone({ sector, sectors, count, starts, ends, examinedSectors }: ZeroQuery): void {
    const { leg, merged } = this;
    assert(leg !== null, 'a zero-extent reply has no leg');
    if (examinedSectors < sectors) this.isComplete = false;
    for (let i = 0; i < count; i += 1) merged.add(getItem(starts, i), getItem(ends, i));
    if (leg.isActive && !this.isAbandoned && sector + sectors < this.endSector) {
      this.queryFrom(leg, sector + sectors);
      return;
    }
    leg.finishIo();
    // Discard the replies of a leg that has failed in the meantime, because its data may be stale.
    if (!leg.isActive) merged.count = 0;
    if (!this.isAbandoned) this.zeroMap.onQueryDone();
  }
}
