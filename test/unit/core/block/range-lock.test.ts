import { Prng } from '../../../../core/base/prng.ts';
import { RangeLockRequest, RangeLock } from '../../../../core/block/range-lock.ts';
import type { RangeLockOwner } from '../../../../core/block/range-lock.ts';
import { SEED } from '../../../conformance/block-device.ts';

/** What a claim is to the model: its place in the order of arrival, and what the lock said. */
interface Entry {
  readonly request: RangeLockRequest;
  readonly order: number;
  granted: boolean;
}

function conflicts(a: RangeLockRequest, b: RangeLockRequest): boolean {
  return (a.exclusive || b.exclusive) && a.start < b.end && b.start < a.end;
}

/** The rule, said naively: a claim is held once no earlier claim stands in its way. */
class Model implements RangeLockOwner {
  readonly lock = new RangeLock();
  entries: Entry[] = [];
  private nextOrder = 0;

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

  onRangeGranted(request: RangeLockRequest): void {
    const entry = this.entries.find((candidate) => candidate.request === request);
    expect(entry?.granted).toBe(false);
    if (entry !== undefined) entry.granted = true;
  }

  release(entry: Entry): void {
    expect(entry.granted).toBe(true);
    this.entries = this.entries.filter((candidate) => candidate !== entry);
    this.lock.release(entry.request);
    this.check();
  }

  /** Exclusion, order and no lost wake-up in one sentence: granted if and only if free. */
  check(): void {
    expect(this.lock.length).toBe(this.entries.length);
    for (const entry of this.entries) {
      const isBlocked = this.entries.some(
        (other) => other.order < entry.order && conflicts(other.request, entry.request),
      );
      if (entry.granted === isBlocked) {
        throw new Error(`claim ${entry.order} is granted: ${entry.granted}, blocked: ${isBlocked}`);
      }
    }
  }
}

/** How claims are drawn: where they begin, how long they are, how many write. */
interface Workload {
  readonly spanSectors: number;
  readonly maxSectors: number;
  readonly writePercent: number;
}

// A bucket has 2048 sectors, a claim over more than 16 of them is wide, and 1024 buckets wrap.
const WORKLOADS: Readonly<Record<string, Workload>> = {
  'narrow, in one bucket': { spanSectors: 64, maxSectors: 16, writePercent: 50 },
  'narrow, over bucket borders': { spanSectors: 8192, maxSectors: 4096, writePercent: 50 },
  'mostly readers': { spanSectors: 256, maxSectors: 64, writePercent: 10 },
  'writers only': { spanSectors: 64, maxSectors: 32, writePercent: 100 },
  'narrow and wide': { spanSectors: 2048 * 40, maxSectors: 2048 * 30, writePercent: 40 },
  'far apart, in buckets that wrap': { spanSectors: 2 ** 33, maxSectors: 4096, writePercent: 60 },
  'at the end of the largest device': { spanSectors: 2 ** 44, maxSectors: 2048, writePercent: 60 },
};

describe(`RangeLock (seed ${SEED})`, () => {
  it.each(Object.entries(WORKLOADS))('grants as the naive model does: %s', (_name, workload) => {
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
    }
  });

  it('takes more claims in one place than 256 clients with 256 requests each have', () => {
    const lock = new RangeLock();
    const requests = Array.from({ length: 70_000 }, () => new RangeLockRequest());
    for (const request of requests) {
      request.end = 8;
      if (!lock.acquire(request)) throw new Error('readers keep each other waiting');
    }
    expect(lock.length).toBe(requests.length);
    for (const request of requests) lock.release(request);
    expect(lock.length).toBe(0);
  });
});
