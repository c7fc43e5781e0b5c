/*
 * Looks up the data checksums of a RAID 1 mirror, which has one checksum for each 4 KiB block.
 *
 * Every leg stores its own copy of the checksums. They are read on demand, or ahead of sequential
 * work (read-ahead.ts), and cached in units of 4 KiB, each of which holds the checksums of 1024 blocks.
 * "The table" is the `ChecksumTable`, which
 * holds newer checksums that are not on the legs yet and takes precedence. The parameters `first`
 * and `last` are block numbers, both inclusive.
 *
 * A block is loaded once every leg has answered and any dispute between their checksums has been
 * cross-checked (cross-check.ts). Only then can data be called corrupt or unverifiable. A matching copy
 * from another leg suffices for a client read, though, so `confirms` also uses the copies that have
 * arrived so far. The read then completes, and the load continues without it.
 */

import { getItem } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import type { Leg } from '../legs/leg.ts';
import { STALL_MS } from '../legs/slow-legs.ts';
import type { ChecksumContext } from '../state.ts';
import { areEqual, CHECKSUM, CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import type { ChecksumCoverage } from './coverage.ts';
import { CHECKSUMS_PER_UNIT, type ChecksumTable } from './table.ts';
import { ChecksumPrefetcher } from './prefetch.ts';
import { MAX_READ_UNITS, UnitReader } from './read-ahead.ts';
import type { UnitCacheMemory } from './unit-cache.ts';

/** At most 16 MiB of distinct units are kept, which cover 16 GiB of data. Most client reads do not need them. */
const MAX_CACHED_UNITS = 4096;

/**
 * The distinct contents that the legs store for one unit. There is normally one version, and more
 * only if the legs' checksums disagree.
 */
type UnitVersions = readonly Int32Array[];

const NO_VERSIONS: UnitVersions = [];

interface CachedUnit {
  readonly versions: UnitVersions;
  /** True if there are several in-sync legs, and each has supplied its copy. */
  readonly hasAllCopies: boolean;
  readonly hadError: boolean;
}

/** How far the cross-check of a block has come. A block that it has decided is in the table instead. */
const MARK = { NONE: 0, DOUBTED: 1, NO_MATCH: 2 } as const;

type StartCrossCheck = (first: number, last: number, done: () => void) => void;

/** The reads of one unit from all legs. */
interface UnitLoad {
  /** The copies that have arrived so far. */
  readonly copies: { readonly leg: Leg; readonly checksums: Int32Array }[];
  /** The number of legs that have yet to answer. */
  remainingLegs: number;
  hadError: boolean;
  /** False for a unit that is only being read ahead. */
  isNeeded: boolean;
  readonly waiters: (() => void)[];
  /** Started by the first client read that waits, and sets `isOverdue` after STALL_MS. */
  timer: Timer | null;
  isOverdue: boolean;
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
  private readonly units = new Map<number, CachedUnit>();
  /**
   * The MARK of each block, by unit. Marks outlive `update`, because writes to neighboring blocks could
   * otherwise restart a long cross-check forever.
   */
  private readonly marks = new Map<number, Uint8Array>();
  private readonly startCrossCheck: StartCrossCheck;
  /** The loads in flight, by unit. A load that was removed is outdated, and has no more effect. */
  private readonly loads = new Map<number, UnitLoad>();
  private readonly reader: UnitReader;
  private readonly coverage: ChecksumCoverage;

  constructor(
    mirror: ChecksumContext,
    table: ChecksumTable,
    coverage: ChecksumCoverage,
    memory: UnitCacheMemory,
    startCrossCheck: StartCrossCheck,
  ) {
    this.startCrossCheck = startCrossCheck;
    this.mirror = mirror;
    this.table = table;
    this.coverage = coverage;
    this.reader = new UnitReader(mirror);
    this.prefetcher = new ChecksumPrefetcher(mirror, this.reader, memory);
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
    for (const checksums of this.getVersions(block)) {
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
    const unit = this.getVersions(block);
    const index = block % CHECKSUMS_PER_UNIT;
    const first = unit[0]?.[index] ?? CHECKSUM.UNKNOWN;
    return first !== CHECKSUM.UNKNOWN && unit.every((checksums) => checksums[index] === first);
  }

  /**
   * Returns true if `expected` is the block's checksum in the table or, if the table has no entry,
   * on at least one leg.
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
    return this.units.get(blockToUnit(block))?.versions ?? NO_VERSIONS;
  }

  /** Returns the distinct checksums that the legs store, which can include CHECKSUM.UNKNOWN. */
  listStored(block: number): number[] {
    const index = block % CHECKSUMS_PER_UNIT;
    return [...new Set(this.getVersions(block).map((checksums) => getItem(checksums, index)))];
  }

  /** Returns true if a mismatch proves no corruption, because of a conflict or a bad block without a checksum. */
  isUndecidable(block: number): boolean {
    const recorded = this.getRecorded(block);
    return recorded === CHECKSUM.CONFLICT || (recorded === CHECKSUM.UNKNOWN && this.isBad(block));
  }

  /** Returns true if the block has no checksum, although any written data there would have one. */
  expectsZeros(block: number): boolean {
    return (
      this.units.get(blockToUnit(block))?.hasAllCopies === true &&
      this.table.get(block) === null &&
      !this.isVerifiable(block) &&
      !this.coverage.isUnsettled(this.mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS))
    );
  }

  /** Returns true if the block, which must be loaded, holds zeros unless it is corrupt. */
  isKnownZeros(block: number): boolean {
    if (this.isBad(block)) return false;
    if (this.expectsZeros(block)) return true;
    return this.isUnambiguous(block) && this.matches(block, CHECKSUM.ZEROS);
  }

  /** Notes that some leg holds data in the block, which needs a cross-check if `expectsZeros`. */
  doubt(block: number): void {
    if (this.getMark(block) === MARK.NONE) this.setMark(block, MARK.DOUBTED);
  }

  /** The block's unit must be cached. Where legs may differ legitimately, the resync decides instead. */
  needsCrossCheck(block: number): boolean {
    const mark = this.getMark(block);
    if (mark > MARK.DOUBTED || this.table.get(block) !== null) return false;
    if (!this.isDisputed(block) && !(mark === MARK.DOUBTED && this.expectsZeros(block)))
      return false;
    const { regionStates, sectors } = this.mirror;
    if ((block + 1) * CHECKSUM_BLOCK_SECTORS > sectors) return false;
    const region = this.mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS);
    const mayDiffer =
      regionStates.inconsistent.test(region) || regionStates.hasLostWritesIn(region);
    return this.isBad(block) || !(mayDiffer || this.isSuspect(block));
  }

  private isDisputed(block: number): boolean {
    const versions = this.getVersions(block);
    const index = block % CHECKSUMS_PER_UNIT;
    for (let i = 1; i < versions.length; i += 1)
      if (versions[i]?.[index] !== versions[0]?.[index]) return true;
    return false;
  }

  /** Records that a cross-check has found no data that matches any checksum of the block. */
  onNoMatch(block: number): void {
    this.setMark(block, MARK.NO_MATCH);
  }

  private getMark(block: number): number {
    if (this.marks.size === 0) return MARK.NONE;
    return this.marks.get(blockToUnit(block))?.[block % CHECKSUMS_PER_UNIT] ?? MARK.NONE;
  }

  private setMark(block: number, mark: number): void {
    const unit = blockToUnit(block);
    const marks = this.marks.get(unit) ?? new Uint8Array(CHECKSUMS_PER_UNIT);
    if (!this.marks.has(unit)) insertBounded(this.marks, unit, marks);
    marks[block % CHECKSUMS_PER_UNIT] = mark;
  }

  /**
   * Returns true if data with this checksum, which `source` has returned, is acceptable according to
   * the table or the copies in memory.
   */
  confirms(block: number, checksum: number, source: Leg): boolean {
    if (this.isCached(block)) {
      if (this.needsCrossCheck(block)) return false;
      if (this.isVerifiable(block)) return this.matches(block, checksum);
      return checksum === CHECKSUM.ZEROS || !this.expectsZeros(block);
    }
    if (this.isBad(block)) return false;
    if (this.isSuspect(block)) return true;
    const pending = this.table.get(block);
    if (pending !== null) return pending === checksum;
    const region = this.mirror.sectorToRegion(block * CHECKSUM_BLOCK_SECTORS);
    if (checksum === CHECKSUM.ZEROS && this.mirror.dirtyLog.readsZeros(region)) return true;
    return this.isWitnessed(block, checksum, source);
  }

  /**
   * Returns true if a leg other than `source` stores the checksum. The source's own copy counts only if
   * no copy in memory contradicts it, and no other leg is about to answer. Zeros are also confirmed if
   * no leg has a checksum for them. That some legs have none proves nothing, because a disk may have lost it.
   */
  private isWitnessed(block: number, checksum: number, source: Leg): boolean {
    const { prefetcher } = this;
    const unit = blockToUnit(block);
    const prefetched = prefetcher.get(block);
    let isStored = prefetched === checksum;
    if (isStored && prefetcher.isFromOtherLeg(source, unit)) return true;
    const isUnwritten = prefetched === CHECKSUM.UNKNOWN && prefetcher.isFromAllLegs(unit);
    if (isUnwritten && checksum === CHECKSUM.ZEROS) return true;
    let isContradicted = !isStored && prefetched !== null && prefetched !== CHECKSUM.UNKNOWN;
    const load = this.loads.get(unit);
    if (load !== undefined) {
      for (const { leg, checksums } of load.copies) {
        const stored = checksums[block % CHECKSUMS_PER_UNIT];
        if (stored === checksum && leg !== source) return true;
        if (stored === checksum) isStored = true;
        else if (stored !== CHECKSUM.UNKNOWN) isContradicted = true;
      }
    }
    if (!isStored || isContradicted) return false;
    return load?.isOverdue === true || prefetcher.chooseWitness(source) === source;
  }

  /** Returns true if every leg has answered for the block's unit. */
  isCached(block: number): boolean {
    return this.units.has(blockToUnit(block));
  }

  isLoaded(first: number, last: number): boolean {
    let areAllAgreed = true;
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      const cached = this.units.get(unit);
      if (cached === undefined) return false;
      if (cached.versions.length > 1 || this.marks.has(unit)) areAllAgreed = false;
    }
    return areAllAgreed || this.findUnchecked(first, last) < 0;
  }

  private findUnchecked(first: number, last: number): number {
    for (let block = first; block <= last; block += 1)
      if (this.needsCrossCheck(block)) return block;
    return -1;
  }

  /** Makes later loads read the legs again, so that they notice changes there. */
  forgetUnits(): void {
    this.units.clear();
  }

  /** Makes the next load cross-check the blocks again. */
  clearMarks(first: number, last: number): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      const base = unit * CHECKSUMS_PER_UNIT;
      this.marks.get(unit)?.fill(MARK.NONE, Math.max(0, first - base), last + 1 - base);
    }
  }

  loadRange(sector: number, sectors: number, done: () => void): void {
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.load(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last, done);
  }

  /** Loads the blocks, and then calls `done`. The call is synchronous if they are loaded already. */
  private load(first: number, last: number, done: () => void): void {
    this.readUnits(first, last, () => {
      if (this.isLoaded(first, last)) done();
      else
        this.startCrossCheck(this.findUnchecked(first, last), last, () =>
          this.load(first, last, done),
        );
    });
  }

  /**
   * Reads the missing units for the blocks, and then calls `done`. The call is synchronous if all
   * units are cached already.
   */
  readUnits(first: number, last: number, done: () => void): void {
    for (let unit = blockToUnit(first); unit <= blockToUnit(last); unit += 1) {
      if (this.units.has(unit)) continue;
      this.joinLoad(unit, blockToUnit(last)).waiters.push(() => this.readUnits(first, last, done));
      return;
    }
    done();
  }

  /** Applies the changes of a unit that the writeback has stored. The table must still hold them. */
  update(unit: number): void {
    this.marks.get(unit)?.forEach((_, i, marks) => {
      if (this.table.get(unit * CHECKSUMS_PER_UNIT + i) !== null) marks[i] = MARK.NONE;
    });
    const cached = this.units.get(unit);
    // The writeback may have ended a dispute or replaced an unreadable copy, which only the legs can show.
    if (cached?.versions.length !== 1 || cached.hadError) this.units.delete(unit);
    else this.table.mergeInto(unit, getItem(cached.versions, 0), 0);
    this.prefetcher.update(unit, this.table);
    this.dropLoad(unit);
  }

  /** Drops all units and marks, after a failed sync or when the mirror starts or stops using a leg's checksums. */
  evictAll(): void {
    this.marks.clear();
    this.units.clear();
    this.prefetcher.evictAll();
    for (const unit of this.loads.keys()) this.dropLoad(unit);
  }

  /** Discards a load whose result may be outdated. Its waiters start another if they need one. */
  private dropLoad(unit: number): void {
    const load = this.loads.get(unit);
    if (load === undefined) return;
    load.timer?.cancel();
    this.loads.delete(unit);
    this.mirror.loop.defer({ complete: () => notifyWaiters(load) });
  }

  /**
   * Starts or joins the load of a unit. Calls `done` once, from the event loop, when the next leg
   * has answered or the load is overdue or dropped. The unit need not be loaded by then.
   */
  waitForCopy(unit: number, done: () => void): void {
    const load = this.joinLoad(unit, unit);
    load.waiters.push(done);
    load.timer ??= this.mirror.clock.after(STALL_MS, () => {
      load.isOverdue = true;
      this.mirror.loop.defer({ complete: () => notifyWaiters(load) });
    });
  }

  /** Returns the load of `unit`. A new load shares its request with the missing units up to `last`. */
  private joinLoad(unit: number, last: number): UnitLoad {
    const load = this.loads.get(unit) ?? this.startLoads(unit, last);
    load.isNeeded = true;
    return load;
  }

  /** Starts to read the unit `first` and some of its successors from all legs with valid checksums. */
  private startLoads(first: number, lastNeeded: number): UnitLoad {
    const legs = this.mirror.legs.filter(({ hasChecksums }) => hasChecksums);
    const wasRead = (unit: number): boolean =>
      this.loads.has(unit) || this.units.get(unit)?.hadError === false;
    const wanted = this.reader.chooseLastUnit(first, lastNeeded, wasRead);
    const limit = Math.min(wanted, first + MAX_READ_UNITS - 1);
    const loads: UnitLoad[] = [];
    for (let unit = first; unit <= limit; unit += 1) {
      if (unit > first && (this.units.has(unit) || this.loads.has(unit))) break;
      const load = createLoad(legs.length);
      loads.push(load);
      this.loads.set(unit, load);
    }
    for (const leg of legs) {
      this.reader.read(leg, first, first + loads.length - 1, (unit, checksums) => {
        const load = getItem(loads, unit - first);
        if (checksums === null) load.hadError = true;
        else load.copies.push({ leg, checksums: checksums.slice() });
        this.onLegAnswered(unit, load);
      });
    }
    if (legs.length === 0)
      this.mirror.loop.defer({
        complete: () => loads.forEach((load, i) => this.onLegAnswered(first + i, load)),
      });
    return getItem(loads, 0);
  }

  private onLegAnswered(unit: number, load: UnitLoad): void {
    if (this.loads.get(unit) !== load) return;
    load.remainingLegs -= 1;
    if (load.remainingLegs <= 0) this.finishLoad(unit, load);
    notifyWaiters(load);
  }

  /**
   * Caches the distinct versions of a unit, and ignores the legs whose read has failed. If no leg has
   * supplied the unit, its checksums are unknown. After an error, a unit that was only read ahead is
   * discarded, so that a short outage does not leave hundreds of megabytes unverified.
   */
  private finishLoad(unit: number, { copies, timer, hadError, isNeeded }: UnitLoad): void {
    this.loads.delete(unit);
    timer?.cancel();
    if (hadError && !isNeeded) return;
    const versions: Int32Array[] = [];
    for (const { checksums } of copies)
      if (!versions.some((other) => areEqual(other, checksums))) versions.push(checksums);
    const inSyncLegs = this.mirror.legs.filter(({ state }) => state === 'in-sync');
    const hasAllCopies = copies.length > 1 && copies.length === inSyncLegs.length;
    insertBounded(this.units, unit, { versions, hasAllCopies, hadError });
  }
}

function createLoad(legs: number): UnitLoad {
  return {
    copies: [],
    remainingLegs: legs,
    hadError: false,
    isNeeded: false,
    waiters: [],
    timer: null,
    isOverdue: false,
  };
}

function insertBounded<T>(byUnit: Map<number, T>, unit: number, value: T): void {
  if (byUnit.size >= MAX_CACHED_UNITS) {
    const [oldest] = byUnit.keys();
    if (oldest !== undefined) byUnit.delete(oldest);
  }
  byUnit.set(unit, value);
}

function notifyWaiters({ waiters }: UnitLoad): void {
  for (const done of waiters.splice(0)) done();
}

export function blockToUnit(block: number): number {
  return Math.floor(block / CHECKSUMS_PER_UNIT);
}
