/*
 * Fetches the checksums for a client read together with its data.
 *
 * `ChecksumCache` reads a unit from every leg, because any copy of a checksum can be corrupt. A
 * match needs no second opinion, though. A client read therefore normally costs at most one extra
 * request, which goes to the leg that supplies the data. The read uses that cache only if the data
 * is not confirmed, or if the request is overdue because the leg has stalled after returning the data.
 * An overdue request stays in flight and keeps its buffer.
 *
 * The parameters `first` and `last` are unit numbers (table.ts), both inclusive.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import { REQ_OP } from '../../block/op.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import { STALL_MS } from '../legs/slow-legs.ts';
import type { ChecksumContext, ChecksumWaiter } from '../state.ts';
import { ChecksumIo } from './io.ts';
import { CHECKSUMS_PER_UNIT, SECTORS_PER_UNIT } from './table.ts';

/** At most 16 MiB of units are kept, which cover 16 GiB of data. */
const MAX_UNITS = 4096;

/** One read of adjacent units from one leg. */
interface Fetch {
  readonly waiters: ChecksumWaiter[];
  /** The units that have changed on the legs since the read began. */
  readonly outdated: number[];
  /** Started by the first waiter, and sets `isOverdue` after STALL_MS. */
  timer: Timer | null;
  isOverdue: boolean;
}

/** Holds one leg's copy of the units that clients have read recently. */
export class ChecksumPrefetcher {
  private readonly mirror: ChecksumContext;
  /** The units in the order of loading. The oldest is evicted first. */
  private readonly units = new Map<number, Int32Array>();
  /** The reads in flight, by `toKey`. */
  private readonly fetches = new Map<number, Fetch>();
  private readonly idleIos: ChecksumIo[] = [];

  constructor(mirror: ChecksumContext) {
    this.mirror = mirror;
  }

  /** Returns the block's checksum, which may be CHECKSUM.UNKNOWN, or null if its unit is absent. */
  get(block: number): number | null {
    const unit = this.units.get(Math.floor(block / CHECKSUMS_PER_UNIT));
    return unit === undefined ? null : getItem(unit, block % CHECKSUMS_PER_UNIT);
  }

  /** Reads the units that are neither present nor on their way from `leg`, with one request. */
  fetch(leg: Leg, first: number, last: number): void {
    let from = first;
    let to = last;
    while (from <= to && this.isRequested(leg, from)) from += 1;
    while (from <= to && this.isRequested(leg, to)) to -= 1;
    if (from <= to && leg.hasChecksums) this.read(leg, from, to);
  }

  /**
   * Returns true if a unit is still on its way from `leg` and is not overdue. The waiter is notified
   * when the unit arrives or becomes overdue.
   */
  wait(leg: Leg, first: number, last: number, waiter: ChecksumWaiter): boolean {
    for (let unit = first; unit <= last && this.fetches.size > 0; unit += 1) {
      const fetch = this.fetches.get(toKey(unit, leg.slot));
      if (fetch === undefined || fetch.isOverdue || this.units.has(unit)) continue;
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
    return this.mirror.clock.after(STALL_MS, () => {
      fetch.isOverdue = true;
      this.mirror.loop.defer({ complete: () => notifyWaiters(fetch) });
    });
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

  private isRequested({ slot }: Leg, unit: number): boolean {
    return this.units.has(unit) || this.fetches.has(toKey(unit, slot));
  }

  private read(leg: Leg, first: number, last: number): void {
    const fetch: Fetch = { waiters: [], outdated: [], timer: null, isOverdue: false };
    for (let unit = first; unit <= last; unit += 1)
      if (!this.isRequested(leg, unit)) this.fetches.set(toKey(unit, leg.slot), fetch);
    const io = this.idleIos.pop() ?? new ChecksumIo(this.mirror);
    const sectors = (last - first + 1) * SECTORS_PER_UNIT;
    io.start(leg, REQ_OP.READ, { firstSector: first * SECTORS_PER_UNIT, sectors }, (errno) => {
      for (let unit = first; unit <= last; unit += 1) {
        if (this.fetches.get(toKey(unit, leg.slot)) !== fetch) continue;
        this.fetches.delete(toKey(unit, leg.slot));
        if (errno !== ERRNO.OK || !leg.hasChecksums || fetch.outdated.includes(unit)) continue;
        const offset = (unit - first) * CHECKSUMS_PER_UNIT;
        this.reserve(unit).set(io.words.subarray(offset, offset + CHECKSUMS_PER_UNIT));
      }
      this.idleIos.push(io);
      fetch.timer?.cancel();
      notifyWaiters(fetch);
    });
  }

  /** Returns the memory for a unit, which is that of the oldest unit once the limit is reached. */
  private reserve(unit: number): Int32Array {
    let words = this.units.get(unit);
    if (words === undefined && this.units.size >= MAX_UNITS) {
      const [oldest = 0] = this.units.keys();
      words = this.units.get(oldest);
      this.units.delete(oldest);
    }
    words ??= new Int32Array(CHECKSUMS_PER_UNIT);
    this.units.set(unit, words);
    return words;
  }
}

function notifyWaiters({ waiters }: Fetch): void {
  for (const waiter of waiters.splice(0)) waiter.onChecksumsLoaded();
}

function toKey(unit: number, slot: number): number {
  return unit * MAX_LEGS + slot;
}
