/*
 * Tests `RangeLock`, the reader-writer lock on sector ranges, by comparing it with a naive model
 * under random workloads.
 */

import { Prng } from '../../../support/util/prng.ts';
import { RangeLockRequest, RangeLock } from '../../../../core/block/range-lock.ts';
import type { RangeLockOwner } from '../../../../core/block/range-lock.ts';
import { SEED } from '../../../support/long-run.ts';

/**
 * The model's view of a lock request: its arrival order, and whether the real lock has granted it.
 */
interface Entry {
  readonly request: RangeLockRequest;
  readonly order: number;
  granted: boolean;
}

/** Returns true if the ranges overlap and at least one request is exclusive. */
function conflicts(a: RangeLockRequest, b: RangeLockRequest): boolean {
  return (a.exclusive || b.exclusive) && a.start < b.end && b.start < a.end;
}

/**
 * Drives a real lock and checks it against the rule that a request is granted as soon as no earlier
 * request conflicts with it.
 */
class Model implements RangeLockOwner {
  readonly lock = new RangeLock();
  entries: Entry[] = [];
  private nextOrder = 0;

  /**
   * Requests a range from the real lock, and asserts that the lock grants it at once exactly if no
   * earlier request, granted or waiting, conflicts with it.
   */
  acquire(start: number, sectors: number, exclusive: boolean): void {
    const request = new RangeLockRequest();
    request.start = start;
    request.end = start + sectors;
    request.exclusive = exclusive;
    request.owner = this;
    const entry = { request, order: this.nextOrder, granted: false };
    this.nextOrder += 1;
    const isFree = !this.entries.some((other) => conflicts(other.request, request));
    this.entries.push(entry);
    entry.granted = this.lock.acquire(request);
    expect(entry.granted).toBe(isFree);
  }

  /** Called by the lock for a request that had to wait. Asserts that it was not granted before. */
  onRangeGranted(request: RangeLockRequest): void {
    const entry = this.entries.find((candidate) => candidate.request === request);
    expect(entry?.granted).toBe(false);
    if (entry !== undefined) entry.granted = true;
  }

  /** Releases a request, which must have been granted, and then runs `check`. */
  release(entry: Entry): void {
    expect(entry.granted).toBe(true);
    this.entries = this.entries.filter((candidate) => candidate !== entry);
    this.lock.release(entry.request);
    this.check();
  }

  /**
   * Throws unless exactly the unblocked requests are granted. This covers mutual exclusion, FIFO
   * order and lost wakeups.
   */
  check(): void {
    expect(this.lock.length).toBe(this.entries.length);
    for (const entry of this.entries) {
      const isBlocked = this.entries.some(
        (other) => other.order < entry.order && conflicts(other.request, entry.request),
      );
      if (entry.granted === isBlocked) {
        throw new Error(
          `request ${entry.order} is granted: ${entry.granted}, blocked: ${isBlocked}`,
        );
      }
    }
  }
}

/**
 * Parameters for random requests: the area they fall in, their maximum length, and the share that
 * is exclusive.
 */
interface Workload {
  readonly spanSectors: number;
  readonly maxSectors: number;
  readonly writePercent: number;
}

// The lock hashes requests into 8192 buckets of 256 sectors, which wrap around. A request that
// spans more than 128 buckets is called wide, and is tracked separately.
const WORKLOADS: Readonly<Record<string, Workload>> = {
  'narrow, in one bucket': { spanSectors: 64, maxSectors: 16, writePercent: 50 },
  'narrow, across bucket boundaries': { spanSectors: 8192, maxSectors: 4096, writePercent: 50 },
  'mostly readers': { spanSectors: 256, maxSectors: 64, writePercent: 10 },
  'writers only': { spanSectors: 64, maxSectors: 32, writePercent: 100 },
  'narrow and wide': { spanSectors: 2048 * 40, maxSectors: 2048 * 30, writePercent: 40 },
  'far apart, in buckets that wrap': { spanSectors: 2 ** 33, maxSectors: 4096, writePercent: 60 },
  'anywhere on the largest device': { spanSectors: 2 ** 44, maxSectors: 2048, writePercent: 60 },
};

describe(`RangeLock (seed ${SEED})`, () => {
  it.each(Object.entries(WORKLOADS))(
    'grants the same requests as the naive model: %s',
    (_name, workload) => {
      for (let round = 0; round < 8; round += 1) {
        const prng = new Prng(SEED + round);
        const model = new Model();
        for (let step = 0; step < 400; step += 1) {
          const held = model.entries.filter(({ granted }) => granted);
          if (held.length > 0 && prng.ratio(model.entries.length, 40)) {
            model.release(prng.pick(held));
            continue;
          }
          const sectors = prng.between(1, workload.maxSectors);
          const start = Math.floor((prng.u32() / 2 ** 32) * (workload.spanSectors - sectors));
          model.acquire(start, sectors, prng.ratio(workload.writePercent, 100));
        }
        while (model.entries.length > 0) {
          model.release(prng.pick(model.entries.filter(({ granted }) => granted)));
        }
        expect(model.lock.length).toBe(0);
      }
    },
  );

  it('supports more shared holders of one range than 256 clients with 256 requests each', () => {
    const lock = new RangeLock();
    const requests = Array.from({ length: 70_000 }, () => new RangeLockRequest());
    for (const request of requests) {
      request.end = 8;
      if (!lock.acquire(request))
        throw new Error('a shared request had to wait for another shared request');
    }
    expect(lock.length).toBe(requests.length);
    for (const request of requests) lock.release(request);
    expect(lock.length).toBe(0);
  });
});
