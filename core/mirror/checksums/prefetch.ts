/*
 * Fetches the checksums for a client read together with its data.
 *
 * The checksums come from a witness: a leg other than the source of the data, because a disk that has
 * dropped a write may have dropped its checksum too. The source is its own witness only if every other
 * leg would delay the read.
 *
 * A client read thus costs no extra request if its checksums are in the `UnitCache`, and otherwise normally
 * one. It uses `ChecksumCache`, which reads every leg, only if the data is not confirmed, or if the request
 * is overdue because the witness has stalled. An overdue request stays in flight and keeps its buffer.
 *
 * The parameters `first` and `last` are unit numbers (table.ts), both inclusive.
 */

import { getItem } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import { SLOW_FACTOR } from '../legs/latency-history.ts';
import { isOnThisHost } from '../legs/read-policy.ts';
import { STALL_MS } from '../legs/slow-legs.ts';
import type { ChecksumContext, ChecksumWaiter } from '../state.ts';
import { areEqual } from './block-checksum.ts';
import type { UnitReader } from './read-ahead.ts';
import type { ChecksumTable } from './table.ts';
import { UnitCache, type UnitCacheMemory } from './unit-cache.ts';

/**
 * While the cache has space, a miss reads an aligned group of this many units. That costs a hard disk only 0.3 ms
 * more, and warms the cache for a database of 100 GiB with 1,600 requests instead of 25,600.
 */
const GROUP_UNITS = 16;
/** The source of a cached unit is the slot of the leg that supplied it, or this if two legs have supplied the same. */
const TWO_LEGS = -1;
/** A healthy hard disk under load can lag this much behind its twin. */
const MAX_LAG_MS = 100;
/** The mean read latency below which a leg is like an SSD, and above which it is like a hard disk. */
const SSD_READ_US = 1000;
const HARD_DISK_READ_US = 5000;

/** One read of adjacent units from one leg. */
interface Fetch {
  readonly leg: Leg;
  readonly waiters: ChecksumWaiter[];
  /** The units that have changed on the legs since the read began. */
  readonly outdated: number[];
  /** Started by the first waiter, and sets `isOverdue`. */
  timer: Timer | null;
  isOverdue: boolean;
}

/** Holds one leg's copy of the units that clients have read recently. */
export class ChecksumPrefetcher {
  private readonly mirror: ChecksumContext;
  private readonly units: UnitCache;
  /** The number of overdue reads in flight, by slot. */
  private readonly overdueCounts = new Array<number>(MAX_LEGS).fill(0);
  /** The reads in flight, by `toKey`. */
  private readonly fetches = new Map<number, Fetch>();
  private readonly reader: UnitReader;

  constructor(mirror: ChecksumContext, reader: UnitReader, memory: UnitCacheMemory) {
    this.mirror = mirror;
    this.units = new UnitCache(memory, mirror.clock);
    this.reader = reader;
  }

  /** Returns the block's checksum, which may be CHECKSUM.UNKNOWN, or null if its unit is absent. */
  get(block: number): number | null {
    return this.units.get(block);
  }

  /** Returns true if the unit is present, and a leg other than `leg` has supplied it. */
  isFromOtherLeg(leg: Leg, unit: number): boolean {
    return (this.units.getSource(unit) ?? leg.slot) !== leg.slot;
  }

  /** Returns true if the mirror has only two legs, and both have supplied the same copy of the unit. */
  isFromAllLegs(unit: number): boolean {
    return this.mirror.legs.length === 2 && this.units.getSource(unit) === TWO_LEGS;
  }

  /**
   * Returns the next leg after `source` that is near it, or else `source` itself. A leg with a vote is
   * preferred, because the checksums of any other may be a copy of those of the source.
   */
  chooseWitness(source: Leg): Leg {
    const { legs } = this.mirror;
    const start = legs.indexOf(source);
    let witness = source;
    for (let i = 1; i < legs.length; i += 1) {
      const leg = getItem(legs, (start + i) % legs.length);
      if (!leg.hasChecksums || !this.isNear(leg, source)) continue;
      if (leg.hasVote) return leg;
      if (witness === source) witness = leg;
    }
    return witness;
  }

  /** Returns true if a request to `leg` should take about as long as a parallel one to `source`. */
  private isNear(leg: Leg, source: Leg): boolean {
    const { latency, health } = leg;
    if (isOnThisHost(source) && !isOnThisHost(leg)) return false;
    if (leg.writeMostly && !source.writeMostly) return false;
    if (health.isUnreachable || health.pendingFlushErrors > 0) return false;
    if (getItem(this.overdueCounts, leg.slot) > 0) return false;
    return !latency.isSlow || !isFarSlower(leg, source);
  }

  /**
   * Reads the units that data from `source` needs and that are not on their way, with one request.
   * Returns true if all of them are present already.
   */
  fetch(source: Leg, first: number, last: number): boolean {
    const witness = this.chooseWitness(source);
    let isHit = true;
    for (let unit = first; unit <= last; unit += 1) {
      this.units.touch(unit);
      isHit &&= this.isPresent(source, witness, unit);
    }
    if (!isHit && witness.hasChecksums) this.readMissing(source, witness, first, last);
    return isHit;
  }

  /** Separate from `fetch`, where the closures would make every call allocate a context. */
  private readMissing(source: Leg, witness: Leg, first: number, last: number): void {
    const { reader, units } = this;
    const isRequested = (unit: number): boolean =>
      this.isPresent(source, witness, unit) || this.fetches.has(toKey(unit, witness.slot));
    let from = first;
    let to = last;
    while (from <= to && isRequested(from)) from += 1;
    while (from <= to && isRequested(to)) to -= 1;
    if (from > to) return;
    const isCached = (unit: number): boolean => units.getSource(unit) !== null;
    to = reader.chooseLastUnit(
      from,
      to,
      (unit) => (unit < from && isCached(unit)) || isRequested(unit),
    );
    const isWorthReading = (unit: number): boolean =>
      unit < reader.totalUnits && !isRequested(unit) && (isCached(unit) || units.hasSpaceFor(unit));
    while (from % GROUP_UNITS > 0 && isWorthReading(from - 1)) from -= 1;
    while ((to + 1) % GROUP_UNITS > 0 && isWorthReading(to + 1)) to += 1;
    this.read(witness, from, to);
  }

  /**
   * Returns true if a unit that data from `source` needs is still on its way and is not overdue. The
   * waiter is notified when the unit arrives or becomes overdue.
   */
  wait(source: Leg, first: number, last: number, waiter: ChecksumWaiter): boolean {
    for (let unit = first; unit <= last && this.fetches.size > 0; unit += 1) {
      const witness = this.chooseWitness(source);
      const fetch = this.fetches.get(toKey(unit, witness.slot));
      if (fetch === undefined || fetch.isOverdue || this.isPresent(source, witness, unit)) continue;
      fetch.waiters.push(waiter);
      fetch.timer ??= this.startTimer(fetch);
      return true;
    }
    return false;
  }

  private startTimer(fetch: Fetch): Timer {
    return this.mirror.clock.after(STALL_MS, () => {
      this.countOverdue(fetch.leg, 1);
      fetch.isOverdue = true;
      this.mirror.loop.defer({ complete: () => notifyWaiters(fetch) });
    });
  }

  private countOverdue({ slot }: Leg, change: number): void {
    this.overdueCounts[slot] = getItem(this.overdueCounts, slot) + change;
  }

  /** Applies the changes of a unit that the writeback has stored. The table must still hold them. */
  update(unit: number, table: ChecksumTable): void {
    this.units.update(unit, (checksums, source) => {
      table.mergeInto(unit, checksums, 0);
      return source;
    });
    for (const { slot } of this.mirror.legs)
      this.fetches.get(toKey(unit, slot))?.outdated.push(unit);
  }

  evictAll(): void {
    this.units.clear();
    for (const [key, { outdated }] of this.fetches) outdated.push(Math.floor(key / MAX_LEGS));
  }

  private isPresent(source: Leg, witness: Leg, unit: number): boolean {
    const supplier = this.units.getSource(unit);
    return supplier !== null && (supplier !== source.slot || witness === source);
  }

  private read(leg: Leg, first: number, last: number): void {
    const fetch: Fetch = { leg, waiters: [], outdated: [], timer: null, isOverdue: false };
    for (let unit = first; unit <= last; unit += 1)
      if (!this.fetches.has(toKey(unit, leg.slot))) this.fetches.set(toKey(unit, leg.slot), fetch);
    let remainingUnits = last - first + 1;
    this.reader.read(leg, first, last, (unit, checksums) => {
      if (this.fetches.get(toKey(unit, leg.slot)) === fetch) {
        this.fetches.delete(toKey(unit, leg.slot));
        if (checksums !== null && !fetch.outdated.includes(unit)) this.store(leg, unit, checksums);
      }
      remainingUnits -= 1;
      if (remainingUnits > 0) return;
      fetch.timer?.cancel();
      if (fetch.isOverdue) this.countOverdue(leg, -1);
      notifyWaiters(fetch);
    });
  }

  private store({ slot }: Leg, unit: number, checksums: Int32Array): void {
    const wasPresent = this.units.update(unit, (cached, source) => {
      if (source !== slot && areEqual(cached, checksums)) return TWO_LEGS;
      cached.set(checksums);
      return slot;
    });
    if (!wasPresent) this.units.add(unit, slot, checksums);
  }
}

/**
 * Returns true if `leg` is much slower than `source` now, or is a slower kind of disk. That reads avoid
 * the leg is not enough, because a few long seeks cause that on one of two equal hard disks.
 */
function isFarSlower(leg: Leg, source: Leg): boolean {
  if (leg.latency.readMs >= MAX_LAG_MS + SLOW_FACTOR * source.latency.readMs) return true;
  return exceedsMeanRead(leg, HARD_DISK_READ_US) && !exceedsMeanRead(source, SSD_READ_US);
}

function exceedsMeanRead({ stats }: Leg, limitUs: number): boolean {
  const { sumUs, total } = getItem(stats.ops, REQ_OP.READ).latency;
  return sumUs > limitUs * total;
}

function notifyWaiters({ waiters }: Fetch): void {
  for (const waiter of waiters.splice(0)) waiter.onChecksumsLoaded();
}

function toKey(unit: number, slot: number): number {
  return unit * MAX_LEGS + slot;
}
