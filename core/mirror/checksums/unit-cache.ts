/*
 * The memory in which all mirrors of a daemon keep the checksums that client reads need (prefetch.ts).
 *
 * The mirrors run on different threads, and an idle one must not hold memory that a busy one needs. They
 * therefore share one table, in which any mirror can displace the units (table.ts) of any other. The table is
 * set-associative: a unit can be in only WAYS slots, and displaces the one that was used least recently.
 * A slot gets its 4 KiB when it is first used, so the resident memory grows only with use.
 *
 * Each slot records its owner, a number that only one `UnitCache` ever has. A thread changes a slot only after
 * it has atomically replaced the owner by LOCKED. A reader takes no lock, but checks the owner again after it has
 * read a checksum. No thread ever waits for another.
 */

import { getItem } from '../../base/assert.ts';
import type { Clock } from '../../base/ports.ts';
import { CHECKSUMS_PER_UNIT } from './table.ts';

const UNIT_BYTES = CHECKSUMS_PER_UNIT * Int32Array.BYTES_PER_ELEMENT;
const WAYS = 8;
/** The values of a slot's owner that are not the number of a `UnitCache`. */
const OWNER = { NONE: 0, LOCKED: -1 } as const;
/** The indexes of the counters of the whole table. */
const COUNTER = { OWNERS: 0, PAGES: 1, LENGTH: 2 } as const;
/** A unit that nobody has used for this long is worth less than one that is only read ahead. */
const IDLE_MS = 300_000;

/** dm-integrity's buffers get the same share of the RAM. */
const MEMORY_SHARE = 0.02;
const MIN_BYTES = 2 ** 24;
const MAX_BYTES = 2 ** 32;

/** The shared table. All arrays but `counters` and `checksums` are indexed by slot. */
export interface UnitCacheMemory {
  readonly counters: Int32Array;
  readonly owners: Int32Array;
  readonly units: Float64Array;
  readonly lastUseMs: Float64Array;
  readonly sources: Int32Array;
  /** The position of the slot's unit in `checksums`, in units and counted from 1. It is 0 before the first use. */
  readonly pages: Int32Array;
  readonly checksums: Int32Array;
}

/** Returns the size of the cache for a daemon that may use `memoryBytes`: 2%, but between 16 MiB and 4 GiB. */
export function chooseUnitCacheBytes(memoryBytes: number): number {
  return Math.min(MAX_BYTES, Math.max(MIN_BYTES, MEMORY_SHARE * memoryBytes));
}

/** Returns an empty table for about `bytes` of checksums, which can be passed to other threads. */
export function createUnitCacheMemory(bytes: number): UnitCacheMemory {
  const slots = WAYS * Math.ceil(bytes / UNIT_BYTES / WAYS);
  const createInts = (length: number): Int32Array =>
    new Int32Array(new SharedArrayBuffer(length * Int32Array.BYTES_PER_ELEMENT));
  const createFloats = (): Float64Array =>
    new Float64Array(new SharedArrayBuffer(slots * Float64Array.BYTES_PER_ELEMENT));
  return {
    counters: createInts(COUNTER.LENGTH),
    owners: createInts(slots),
    units: createFloats(),
    lastUseMs: createFloats(),
    sources: createInts(slots),
    pages: createInts(slots),
    checksums: createInts(slots * CHECKSUMS_PER_UNIT),
  };
}

/**
 * One mirror's units in the shared table. Each unit has a `source`, a number that the caller defines.
 * Another thread can displace a unit at any moment, even between two calls.
 */
export class UnitCache {
  private readonly memory: UnitCacheMemory;
  private readonly clock: Clock;
  private owner = 0;
  /** The set of unit 0. It differs between owners, so that small mirrors do not compete for the first sets. */
  private firstSet = 0;

  constructor(memory: UnitCacheMemory, clock: Clock) {
    this.memory = memory;
    this.clock = clock;
    this.clear();
  }

  /** Drops all units. They keep their slots until other units displace them. */
  clear(): void {
    const { counters, owners } = this.memory;
    this.owner = Atomics.add(counters, COUNTER.OWNERS, 1) + 1;
    const goldenRatio = (Math.sqrt(5) - 1) / 2;
    this.firstSet = Math.floor((((this.owner * goldenRatio) % 1) * owners.length) / WAYS);
  }

  /** Returns the block's checksum, which may be CHECKSUM.UNKNOWN, or null if its unit is absent. */
  get(block: number): number | null {
    const slot = this.find(Math.floor(block / CHECKSUMS_PER_UNIT));
    if (slot < 0) return null;
    const { checksums, owners } = this.memory;
    const checksum = Atomics.load(checksums, this.locate(slot) + (block % CHECKSUMS_PER_UNIT));
    return Atomics.load(owners, slot) === this.owner ? checksum : null;
  }

  /** Returns the source of the unit, or null if the unit is absent. */
  getSource(unit: number): number | null {
    const slot = this.find(unit);
    if (slot < 0) return null;
    const source = Atomics.load(this.memory.sources, slot);
    return Atomics.load(this.memory.owners, slot) === this.owner ? source : null;
  }

  /** Notes that the unit is in use, if it is present. */
  touch(unit: number): void {
    const slot = this.find(unit);
    if (slot >= 0) this.memory.lastUseMs[slot] = this.clock.nowMs();
  }

  /** Returns true if adding the unit would displace nothing that is in use. */
  hasSpaceFor(unit: number): boolean {
    return this.clock.nowMs() - this.getLastUseMs(this.findOldest(unit)) >= IDLE_MS;
  }

  /** Adds a unit that is absent. Does nothing if another thread is just changing the same slot. */
  add(unit: number, source: number, checksums: Int32Array): void {
    const { counters, owners, units, lastUseMs, sources, pages } = this.memory;
    const slot = this.findOldest(unit);
    const previous = Atomics.load(owners, slot);
    if (previous === OWNER.LOCKED || !this.lock(slot, previous)) return;
    if (pages[slot] === 0) pages[slot] = Atomics.add(counters, COUNTER.PAGES, 1) + 1;
    this.memory.checksums.set(checksums, this.locate(slot));
    units[slot] = unit;
    sources[slot] = source;
    lastUseMs[slot] = this.clock.nowMs();
    Atomics.store(owners, slot, this.owner);
  }

  /**
   * Lets `change` modify the unit's checksums and return its new source. Returns false, without that call, if the
   * unit is absent.
   */
  update(unit: number, change: (checksums: Int32Array, source: number) => number): boolean {
    const { checksums, owners, sources } = this.memory;
    const slot = this.find(unit);
    if (slot < 0 || !this.lock(slot, this.owner)) return false;
    const start = this.locate(slot);
    sources[slot] = change(
      checksums.subarray(start, start + CHECKSUMS_PER_UNIT),
      getItem(sources, slot),
    );
    Atomics.store(owners, slot, this.owner);
    return true;
  }

  private lock(slot: number, owner: number): boolean {
    return Atomics.compareExchange(this.memory.owners, slot, owner, OWNER.LOCKED) === owner;
  }

  /** Returns the index of the slot's first checksum. */
  private locate(slot: number): number {
    return (Atomics.load(this.memory.pages, slot) - 1) * CHECKSUMS_PER_UNIT;
  }

  /** Returns the unit's slot, or -1. */
  private find(unit: number): number {
    const { owners, units } = this.memory;
    const first = this.getFirstSlot(unit);
    for (let slot = first; slot < first + WAYS; slot += 1)
      if (owners[slot] === this.owner && units[slot] === unit) return slot;
    return -1;
  }

  private findOldest(unit: number): number {
    const first = this.getFirstSlot(unit);
    let oldest = first;
    for (let slot = first + 1; slot < first + WAYS; slot += 1)
      if (this.getLastUseMs(slot) < this.getLastUseMs(oldest)) oldest = slot;
    return oldest;
  }

  private getLastUseMs(slot: number): number {
    const { owners, lastUseMs } = this.memory;
    return owners[slot] === OWNER.NONE ? -Infinity : getItem(lastUseMs, slot);
  }

  private getFirstSlot(unit: number): number {
    return WAYS * ((this.firstSet + unit) % (this.memory.owners.length / WAYS));
  }
}
