import { assert } from '../../base/assert.ts';
import {
  MAX_QUERY_SECTORS,
  Extent,
  EXTENT_FLAG,
  ZeroQuery,
  type ZeroQueryOwner,
} from '../../block/extent.ts';
import type { Leg } from '../legs/leg.ts';

/** Who copies or compares a range, and wants to know what of it need not be read. */
export interface ZeroMapOwner {
  /** All legs that were asked have answered. From the loop. */
  onZeroMapReady(): void;
}

/**
 * What reads as zeros in a range of some legs: files say so at once, servers must be asked. The owner
 * holds a claim on the range that keeps writes out for as long as it believes the answers.
 */
export class ZeroMap {
  /** The last answer of `countZeroes`. */
  readonly extent = new Extent();
  private readonly owner: ZeroMapOwner;
  private readonly blockSectors: number;
  private readonly legQueries: LegZeroQuery[] = [];
  private queryCount = 0;
  private pending = 0;

  constructor(owner: ZeroMapOwner, blockSectors: number) {
    this.owner = owner;
    this.blockSectors = blockSectors;
  }

  /** False: nobody had to be asked, and nobody is told. Answers to earlier questions are forgotten. */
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
    return this.pending > 0;
  }

  /** How many of the sectors all the legs show as zeros, from `sector` on, in whole blocks. */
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

  /** The same of one leg. 0: it may hold data there; `run` says for how long. */
  countZeroes(leg: Leg, sector: number, sectors: number): number {
    const { extent } = this;
    this.getExtent(leg, sector, sectors, extent);
    // What an unsettled leg says is not believed: it is read, and the READ waits.
    if (leg.pendingFlushErrors > 0 || (extent.flags & EXTENT_FLAG.ZERO) === 0) return 0;
    return extent.sectors - (extent.sectors % this.blockSectors);
  }

  /** What is known of the sectors from `sector` on: ZERO, or not; 1 .. `sectors` of them. */
  getExtent(leg: Leg, sector: number, sectors: number, extent: Extent): void {
    for (let i = 0; i < this.queryCount; i += 1) {
      const legQuery = this.legQueries[i];
      if (legQuery?.leg === leg) {
        legQuery.merged.getExtent(leg.startSector + sector, sectors, extent);
        return;
      }
    }
    const { device } = leg;
    if (device?.getAllocation === undefined) extent.set(sectors, EXTENT_FLAG.DATA);
    else device.getAllocation(leg.startSector + sector, sectors, extent);
  }

  onQueryDone(): void {
    this.pending -= 1;
    if (this.pending === 0) this.owner.onZeroMapReady();
  }
}

/** A long range takes several questions, one after the other. */
class LegZeroQuery implements ZeroQueryOwner {
  leg: Leg | null = null;
  /** What all answers say together. */
  readonly merged: ZeroQuery;
  private readonly query: ZeroQuery;
  private readonly zeroMap: ZeroMap;
  /** Where the range ends on the leg's device. */
  private endSector = 0;

  constructor(zeroMap: ZeroMap) {
    this.zeroMap = zeroMap;
    this.merged = new ZeroQuery(this);
    this.query = new ZeroQuery(this);
  }

  start(leg: Leg, sector: number, sectors: number): void {
    this.leg = leg;
    this.merged.count = 0;
    this.endSector = leg.startSector + sector + sectors;
    leg.beginIo();
    this.queryFrom(leg, leg.startSector + sector);
  }

  private queryFrom({ device }: Leg, sector: number): void {
    assert(device?.queryZeroes !== undefined, 'the leg does not support zero-extent queries');
    this.query.sector = sector;
    this.query.sectors = Math.min(this.endSector - sector, MAX_QUERY_SECTORS);
    device.queryZeroes(this.query);
  }

  onZeroQueryDone({ sector, sectors, count: queryCount, starts, ends }: ZeroQuery): void {
    const { leg, merged } = this;
    assert(leg !== null, 'a zero-extent reply has no leg');
    for (let i = 0; i < queryCount; i += 1) merged.add(starts[i] ?? 0, ends[i] ?? 0);
    if (leg.isActive && sector + sectors < this.endSector) {
      this.queryFrom(leg, sector + sectors);
      return;
    }
    leg.finishIo();
    // What left the set meanwhile may not be believed.
    if (!leg.isActive) merged.count = 0;
    this.zeroMap.onQueryDone();
  }
}
