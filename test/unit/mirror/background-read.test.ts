// Tests which reads of a scrub or resync may bypass the page cache of a leg.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { addBadSectors, REGION_SECTORS, startFaultyFixture } from './faulty-fixture.ts';

/** Returns sets that collect the regions which the device is asked to read, by the kind of read. */
function recordReads(device: MemoryDevice) {
  const regions = { cached: new Set<number>(), uncached: new Set<number>() };
  device.fault = ({ op, flags, sector }) => {
    const kind = (flags & REQ_FLAG.BACKGROUND) === 0 ? 'cached' : 'uncached';
    if (op === REQ_OP.READ) regions[kind].add(Math.floor(sector / REGION_SECTORS));
    return 0;
  };
  return regions;
}

it('scrubs past the cache, except in a region with an unflushed write', () => {
  const { a, mirror, write, flush } = startFaultyFixture();
  expect([write(2 * REGION_SECTORS, 1), flush(), write(5 * REGION_SECTORS, 1)]).toEqual([0, 0, 0]);
  const reads = recordReads(a);
  expect(mirror.scrub.start('none', true)).toBeNull();
  runUntilIdle(a.loop);
  expect([...reads.cached]).toEqual([5]);
  expect(reads.uncached.size).toBe(mirror.regions - 1);
});

it('reads the source of a resync past the cache', () => {
  const { a, b, read } = startFaultyFixture();
  const sector = 3 * REGION_SECTORS;
  addBadSectors(b, sector);
  const reads = recordReads(a);
  expect([read(sector), read(sector)]).toEqual([7, 7]);
  expect([...reads.uncached]).toEqual([3]);
});
