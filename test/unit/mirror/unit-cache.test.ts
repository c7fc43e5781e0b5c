import { once } from 'node:events';
import { join } from 'node:path';
import { Worker } from 'node:worker_threads';

import { CHECKSUMS_PER_UNIT } from '../../../core/mirror/checksums/table.ts';
import {
  chooseUnitCacheBytes,
  createUnitCacheMemory,
  UnitCache,
} from '../../../core/mirror/checksums/unit-cache.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { ROOT } from '../../support/root.ts';

const MIB = 2 ** 20;
/** The smallest table, in which all units compete for the same eight slots. */
const SLOTS = 8;

function createCaches() {
  const clock = new ManualClock();
  const memory = createUnitCacheMemory(1);
  const [cache, other] = [new UnitCache(memory, clock), new UnitCache(memory, clock)];
  const add = (to: UnitCache, unit: number, value: number): void => {
    clock.advance(1);
    to.add(unit, 0, new Int32Array(CHECKSUMS_PER_UNIT).fill(value));
  };
  return { clock, cache, other, add };
}

it.each([
  [512, 16],
  [50 * 1024, 1024],
  [1024 * 1024, 4096],
])('gives a host with %d MiB a cache of %d MiB', (memoryMibs, cacheMibs) => {
  expect(chooseUnitCacheBytes(memoryMibs * MIB)).toBe(cacheMibs * MIB);
});

it('keeps the units of two mirrors apart, and clears those of one', () => {
  const { cache, other, add } = createCaches();
  add(cache, 0, 11);
  add(other, 0, 22);
  expect([cache.get(5), other.get(5)]).toEqual([11, 22]);
  cache.clear();
  expect([cache.get(5), other.get(5)]).toEqual([null, 22]);
});

it('displaces the unit that was used least recently', () => {
  const { cache, other, add } = createCaches();
  for (let unit = 0; unit < SLOTS; unit += 1) add(cache, unit, 1);
  cache.touch(0);
  add(other, 0, 2);
  expect([0, 1, 2].map((unit) => cache.getSource(unit))).toEqual([0, null, 0]);
});

it('has space again once a unit has been idle for five minutes', () => {
  const { clock, cache, add } = createCaches();
  for (let unit = 0; unit < SLOTS; unit += 1) add(cache, unit, 1);
  expect(cache.hasSpaceFor(SLOTS)).toBe(false);
  clock.advance(300_000);
  expect(cache.hasSpaceFor(SLOTS)).toBe(true);
});

it("never returns another thread's checksum", async () => {
  // Each thread runs until others have displaced a thousand of its units.
  const script = `
    const { workerData: { path, memory, id, running }, parentPort } = require('node:worker_threads');
    import(path).then(({ UnitCache }) => {
      const cache = new UnitCache(memory, { nowMs: () => 0 });
      const checksums = new Int32Array(${CHECKSUMS_PER_UNIT}).fill(id);
      let foreign = 0;
      for (let i = 0, displaced = 0; Atomics.load(running, 0) > 0; i += 1) {
        const checksum = cache.get(i % checksums.length);
        if (checksum === null) {
          cache.add(0, 0, checksums);
          if (++displaced === 1000) Atomics.sub(running, 0, 1);
        } else if (checksum !== id) foreign += 1;
        else if (i % 7 === 0) cache.update(0, (own) => (own.fill(id), 0));
      }
      parentPort.postMessage(foreign);
    });`;
  const path = join(ROOT, 'dist/core/mirror/checksums/unit-cache.js');
  const memory = createUnitCacheMemory(1);
  // With all slots in use and equally old, every thread takes the first one.
  const filler = new UnitCache(memory, new ManualClock());
  for (let unit = 0; unit < SLOTS; unit += 1)
    filler.add(unit, 0, new Int32Array(CHECKSUMS_PER_UNIT));
  const running = new Int32Array(new SharedArrayBuffer(4)).fill(2);
  const workers = [1, 2].map(
    (id) => new Worker(script, { eval: true, workerData: { path, memory, id, running } }),
  );
  expect(await Promise.all(workers.map((worker) => once(worker, 'message')))).toEqual([[0], [0]]);
});
