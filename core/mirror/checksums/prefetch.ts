/*
 * Fetches the checksums for a client read together with its data.
 *
 * The checksums come from a witness: a leg other than the source of the data, because a disk that has
 * dropped a write may have dropped its checksum too. The source is its own witness only if every other
 * leg would delay the read.
 *
 * A client read thus normally costs at most one extra request. It uses `ChecksumCache`, which reads
 * every leg, only if the data is not confirmed, or if the request is overdue because the witness has stalled.
 * An overdue request stays in flight and keeps its buffer.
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
import { CHECKSUMS_PER_UNIT } from './table.ts';

/** At most 16 MiB of units are kept, which cover 16 GiB of data. */
const MAX_UNITS = 4096;
/** A healthy hard disk under load can lag this much behind its twin. */
const MAX_LAG_MS = 100;
/** The mean read latency below which a leg is like an SSD, and above which it is like a hard disk. */
const SSD_READ_US = 1000;
const HARD_DISK_READ_US = 5000;
/** The minimum time for which a read that has its data waits for the witness. */
const MIN_WAIT_MS = 200;

interface PrefetchedUnit {
  readonly checksums: Int32Array;
  /** The leg that supplied the checksums, or null if two legs have supplied the same. */
  leg: Leg | null;
}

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
  /** The units in the order of loading. The oldest is evicted first. */
  private readonly units = new Map<number, PrefetchedUnit>();
  /** The number of overdue reads in flight, by slot. */
  private readonly overdueCounts = new Array<number>(MAX_LEGS).fill(0);
  /** The reads in flight, by `toKey`. */
  private readonly fetches = new Map<number, Fetch>();
  private readonly reader: UnitReader;

  constructor(mirror: ChecksumContext, reader: UnitReader) {
    this.mirror = mirror;
    this.reader = reader;
  }

  /** Returns the block's checksum, which may be CHECKSUM.UNKNOWN, or null if its unit is absent. */
  get(block: number): number | null {
    const unit = this.units.get(Math.floor(block / CHECKSUMS_PER_UNIT));
    return unit === undefined ? null : getItem(unit.checksums, block % CHECKSUMS_PER_UNIT);
  }

  isOnlyFrom(leg: Leg, unit: number): boolean {
    return this.units.get(unit)?.leg === leg;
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

  /** Reads the units that data from `source` needs and that are not on their way, with one request. */
  fetch(source: Leg, first: number, last: number): void {
    const witness = this.chooseWitness(source);
    let from = first;
    let to = last;
    while (from <= to && this.isRequested(source, witness, from)) from += 1;
    while (from <= to && this.isRequested(source, witness, to)) to -= 1;
    if (from <= to && witness.hasChecksums)
      this.read(witness, from, this.chooseLastUnit(source, witness, from, to));
  }

  /** Separate from `fetch`, where the closure would make every call allocate a context. */
  private chooseLastUnit(source: Leg, witness: Leg, first: number, last: number): number {
    return this.reader.chooseLastUnit(first, last, (unit) =>
      unit < first && this.units.has(unit) ? true : this.isRequested(source, witness, unit),
    );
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

  /**
   * The hedge delay would be too short here. A healthy hard disk needs that long to seek to its checksums,
   * and each overdue request costs another seek on every leg.
   */
  private startTimer(fetch: Fetch): Timer {
    const waitMs = Math.min(STALL_MS, MIN_WAIT_MS + SLOW_FACTOR * fetch.leg.latency.readMs);
    return this.mirror.clock.after(waitMs, () => {
      this.countOverdue(fetch.leg, 1);
      fetch.isOverdue = true;
      this.mirror.loop.defer({ complete: () => notifyWaiters(fetch) });
    });
  }

  private countOverdue({ slot }: Leg, change: number): void {
    this.overdueCounts[slot] = getItem(this.overdueCounts, slot) + change;
  }

  /** Drops a unit whose content on the legs has changed. */
  evict(unit: number): void {
    this.units.delete(unit);
    for (const { slot } of this.mirror.legs)
      this.fetches.get(toKey(unit, slot))?.outdated.push(unit);
  }

  evictAll(): void {
    this.units.clear();
    for (const [key, { outdated }] of this.fetches) outdated.push(Math.floor(key / MAX_LEGS));
  }

  private isPresent(source: Leg, witness: Leg, unit: number): boolean {
    const present = this.units.get(unit);
    return present !== undefined && (present.leg !== source || witness === source);
  }

  private isRequested(source: Leg, witness: Leg, unit: number): boolean {
    return this.isPresent(source, witness, unit) || this.fetches.has(toKey(unit, witness.slot));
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

  /** Keeps a leg's copy of a unit, in the memory of the oldest unit once the limit is reached. */
  private store(leg: Leg, unit: number, checksums: Int32Array): void {
    let entry = this.units.get(unit);
    if (entry !== undefined && entry.leg !== leg && areEqual(entry.checksums, checksums)) {
      entry.leg = null;
      return;
    }
    if (entry === undefined && this.units.size >= MAX_UNITS) {
      const [oldest = 0] = this.units.keys();
      entry = this.units.get(oldest);
      this.units.delete(oldest);
    }
    entry ??= { checksums: new Int32Array(CHECKSUMS_PER_UNIT), leg };
    entry.checksums.set(checksums);
    entry.leg = leg;
    this.units.set(unit, entry);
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
