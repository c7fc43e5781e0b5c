/*
 * Looks up the data checksums of a RAID 1 mirror, which has one checksum for each 4 KiB block.
 *
 * Every leg stores its own copy of the checksums. They are read on demand and cached in units of 4
 * KiB, each of which holds the checksums of 1024 blocks. "The table" is the `ChecksumTable`, which
 * holds newer checksums that are not on the legs yet and takes precedence. The parameters `first`
 * and `last` are block numbers, both inclusive.
 *
 * A unit is loaded once every leg has answered, and only then can data be called corrupt or
 * unverifiable. One matching copy proves that data is correct, though, so `confirms` also uses the
 * copies that have arrived so far. A client read then completes, and the load continues without it.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { REQ_OP } from '../../block/op.ts';
import type { ChecksumContext } from '../state.ts';
import { CHECKSUM, CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import type { ChecksumCoverage } from './coverage.ts';
import { SECTORS_PER_UNIT, CHECKSUMS_PER_UNIT, type ChecksumTable } from './table.ts';
import { ChecksumIo } from './io.ts';
import { ChecksumPrefetcher } from './prefetch.ts';

/** The cache holds at most 16 MiB of distinct units, which cover 16 GiB of data. */
const MAX_CACHED_UNITS = 4096;

/**
 * The distinct contents that the legs store for one unit. There is normally one version, and more
 * only if the legs' checksums disagree.
 */
type UnitVersions = readonly Int32Array[];

const NO_VERSIONS: UnitVersions = [];

/** The reads of one unit from all legs. */
interface UnitLoad {
  /** The distinct versions that have arrived so far. */
  readonly versions: Int32Array[];
  readonly waiters: (() => void)[];
}

/**
 * Combines the table with the checksums on the legs. The caller must hold a range lock on the data,
 * so that neither the data nor its checksums change, and must load the range before looking up its
 * blocks.
 */
export class ChecksumCache {
  readonly prefetcher: ChecksumPrefetcher;
  private readonly mirror: ChecksumContext;
  private readonly table: ChecksumTable;
  /** The cached units, in the order of loading. The oldest is evicted first. */
  private readonly units = new Map<number, UnitVersions>();
  /** The loads in flight, by unit. A load that was removed is outdated, and has no more effect. */
  private readonly loads = new Map<number, UnitLoad>();
  private readonly idleIos: ChecksumIo[] = [];
  private readonly coverage: ChecksumCoverage;

  constructor(mirror: ChecksumContext, table: ChecksumTable, coverage: ChecksumCoverage) {
    this.mirror = mirror;
    this.table = table;
    this.coverage = coverage;
    this.prefetcher = new ChecksumPrefetcher(mirror);
  }

  /**
   * Returns true if the block's data is correct only if `matches` says so. That excludes a block
   * without a checksum, and a block in a suspect region, whose checksum may be out of date. It
   * includes every bad block, so that its content is never accepted on a guess.
   */
  isVerifiable(block: number): boolean {
    if (this.isBad(block)) return true;
    return !this.isSuspect(block) && this.getRecorded(block) !== CHECKSUM.UNKNOWN;
  }

  isBad(block: number): boolean {
    return this.mirror.badBlocks.overlaps(block * CHECKSUM_BLOCK_SECTORS, CHECKSUM_BLOCK_SECTORS);
  }

  private isSuspect(block: number): boolean {
    const { suspect } = this.coverage;
    return (
      suspect.count > 0 && suspect.test(this.mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS))
    );
  }

  /**
   * Returns the block's checksum from the table, or else the first known checksum on any leg, even
   * in a suspect region. Returns CHECKSUM.UNKNOWN if there is none.
   */
  getRecorded(block: number): number {
    const checksum = this.table.get(block);
    if (checksum !== null) return checksum;
    for (const checksums of this.units.get(blockToUnit(block)) ?? NO_VERSIONS) {
      const onLeg = getItem(checksums, block % CHECKSUMS_PER_UNIT);
      if (onLeg !== CHECKSUM.UNKNOWN) return onLeg;
    }
    return CHECKSUM.UNKNOWN;
  }

  /**
   * Returns true if the block's checksum is known and undisputed. If the table has an entry for the
   * block, only that entry counts. Without an entry, all legs from which the unit could be read
   * must store the same checksum.
   */
  isUnambiguous(block: number): boolean {
    if (this.isSuspect(block)) return false;
    if (this.table.get(block) !== null) return this.getRecorded(block) !== CHECKSUM.UNKNOWN;
    const unit = this.units.get(blockToUnit(block)) ?? NO_VERSIONS;
    const index = block % CHECKSUMS_PER_UNIT;
    const first = unit[0]?.[index] ?? CHECKSUM.UNKNOWN;
    return first !== CHECKSUM.UNKNOWN && unit.every((checksums) => checksums[index] === first);
  }

  /**
   * Returns true if `expected` is the block's checksum in the table or, if the table has no entry,
   * on at least one leg that has answered.
   */
  matches(block: number, expected: number): boolean {
    const checksum = this.table.get(block);
    if (checksum !== null) return checksum === expected;
    for (const checksums of this.getVersions(block)) {
      if (checksums[block % CHECKSUMS_PER_UNIT] === expected) return true;
    }
    return false;
  }

  private getVersions(block: number): UnitVersions {
    const unit = blockToUnit(block);
    return this.units.get(unit) ?? this.loads.get(unit)?.versions ?? NO_VERSIONS;
  }

  /**
   * Returns true if data with this checksum is acceptable according to the table or the copies in
   * memory. Until the block is loaded, a missing checksum is no evidence, because a disk may have
   * lost it along with the data, unless the block's region was never written.
   */
  confirms(block: number, checksum: number): boolean {
    if (this.isLoaded(block, block))
      return !this.isVerifiable(block) || this.matches(block, checksum);
    const expected =
      this.table.get(block) ??
      this.prefetcher.get(block) ??
      this.getVersions(block)[0]?.[block % CHECKSUMS_PER_UNIT];
    if (expected === checksum || this.matches(block, checksum)) return true;
    if (this.isBad(block)) return false;
    if (this.isSuspect(block)) return true;
    const region = this.mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS);
    return expected === CHECKSUM.UNKNOWN && this.mirror.dirtyLog.readsZeros(region);
  }

  isLoaded(first: number, last: number): boolean {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      if (!this.units.has(unit)) return false;
    }
    return true;
  }

  /**
   * Like `load`, but discards the cached units first, so that corruption of the stored checksums is
   * noticed.
   */
  reload(first: number, last: number, done: () => void): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1)
      this.units.delete(unit);
    this.load(first, last, done);
  }

  loadRange(sector: number, sectors: number, done: () => void): void {
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.load(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last, done);
  }

  /**
   * Reads the missing units for the blocks, and then calls `done`. The call is synchronous if all
   * units are cached already.
   */
  private load(first: number, last: number, done: () => void): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      if (this.units.has(unit)) continue;
      this.waitForCopy(unit, () => this.load(first, last, done));
      return;
    }
    done();
  }

  /** Drops a unit whose content on the legs has changed. */
  evict(unit: number): void {
    this.units.delete(unit);
    this.prefetcher.evict(unit);
    this.dropLoad(unit);
  }

  /** Drops all units. Called when the mirror starts or stops using the checksums on some leg. */
  evictAll(): void {
    this.units.clear();
    this.prefetcher.evictAll();
    for (const unit of this.loads.keys()) this.dropLoad(unit);
  }

  /** Discards a load whose result may be outdated. Its waiters start another if they need one. */
  private dropLoad(unit: number): void {
    const load = this.loads.get(unit);
    if (load === undefined) return;
    this.loads.delete(unit);
    this.mirror.loop.defer({ complete: () => notifyWaiters(load) });
  }

  /**
   * Starts or joins the load of a unit. Calls `done` once, from the event loop, when the next leg
   * has answered or the load was dropped. The unit need not be loaded by then.
   */
  waitForCopy(unit: number, done: () => void): void {
    (this.loads.get(unit) ?? this.readUnit(unit)).waiters.push(done);
  }

  /**
   * Reads a unit from all legs with valid checksums and caches the distinct versions. A leg whose
   * read fails is ignored. If no leg supplies the unit, an empty unit is cached, whose checksums
   * are unknown.
   */
  private readUnit(unit: number): UnitLoad {
    const legs = this.mirror.legs.filter(({ hasChecksums }) => hasChecksums);
    const versions: Int32Array[] = [];
    const load: UnitLoad = { versions, waiters: [] };
    this.loads.set(unit, load);
    let remaining = legs.length;
    const onLegRead = (): void => {
      if (this.loads.get(unit) !== load) return;
      remaining -= 1;
      if (remaining <= 0) this.insert(unit, versions);
      notifyWaiters(load);
    };
    for (const leg of legs) {
      const transfer = this.idleIos.pop() ?? new ChecksumIo(this.mirror);
      const range = { firstSector: unit * SECTORS_PER_UNIT, sectors: SECTORS_PER_UNIT };
      transfer.start(leg, REQ_OP.READ, range, (errno) => {
        if (errno === ERRNO.OK && leg.hasChecksums) {
          const checksums = transfer.words.slice(0, CHECKSUMS_PER_UNIT);
          if (!versions.some((other) => areEqual(other, checksums))) versions.push(checksums);
        }
        this.idleIos.push(transfer);
        onLegRead();
      });
    }
    if (legs.length === 0) this.mirror.loop.defer({ complete: onLegRead });
    return load;
  }

  private insert(unit: number, versions: UnitVersions): void {
    if (this.units.size >= MAX_CACHED_UNITS) {
      const [oldest] = this.units.keys();
      if (oldest !== undefined) this.units.delete(oldest);
    }
    this.units.set(unit, versions);
    this.loads.delete(unit);
  }
}

function notifyWaiters({ waiters }: UnitLoad): void {
  for (const done of waiters.splice(0)) done();
}

export function blockToUnit(block: number): number {
  return Math.floor(block / CHECKSUMS_PER_UNIT);
}

function areEqual(a: Int32Array, b: Int32Array): boolean {
  return a.every((checksum, i) => checksum === b[i]);
}
