/*
 * Tests `ZeroMap`, which asks remote legs which parts of a range read as zeros, so that a resync or
 * scrub can skip them. One query covers at most 1 GiB (MAX_QUERY_SECTORS), so a larger range needs
 * several.
 */

import { MemoryDevice } from '../../../core/block/memory-device.ts';
import {
  MAX_QUERY_SECTORS,
  Extent,
  EXTENT_FLAG,
  type ExtentSource,
  type ZeroQuery,
} from '../../../core/block/extent.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { ZeroMap } from '../../../core/mirror/background/zero-map.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';

const GIB_SECTORS = MAX_QUERY_SECTORS;
const loop = createManualLoop();

/**
 * A device that reports zeros everywhere except for one sector, 3 GiB after the start of the leg.
 */
class SparseDevice extends MemoryDevice implements Required<Pick<ExtentSource, 'queryZeroes'>> {
  /** The first sector and the length of each query so far. */
  readonly queries: (readonly [number, number])[] = [];
  /** Called for each query, before the device answers. */
  onQuery = (): void => undefined;

  queryZeroes(query: ZeroQuery): void {
    const { sector, sectors } = query;
    const dataSector = 3 * GIB_SECTORS;
    this.queries.push([sector, sectors]);
    this.onQuery();
    query.count = 0;
    if (sector === dataSector) query.add(dataSector + 1, sector + sectors);
    else query.add(sector, sector + sectors);
    this.loop.defer(query);
  }
}

/**
 * Queries the first 4.5 GiB of a leg on a new `SparseDevice`, and asserts that the query finishes
 * exactly once with nothing left in flight. `onQuery` is called before the device answers each
 * part. Returns the device and the resulting extents as [sectors, flags].
 */
function queryAll(onQuery: (leg: Leg) => void = () => undefined): {
  readonly device: SparseDevice;
  readonly extents: readonly (readonly [number, number])[];
} {
  const device = new SparseDevice(loop, 16 * GIB_SECTORS);
  const leg = new Leg({ name: 'remote', device, state: 'in-sync' }, 0, 4);
  device.onQuery = () => onQuery(leg);
  let answers = 0;
  const zeroMap = new ZeroMap({ onZeroMapReady: () => (answers += 1) }, new ManualClock(), 1);
  expect(zeroMap.query([leg], 0, 4.5 * GIB_SECTORS)).toBe(true);
  runUntilIdle(loop);
  expect(answers).toBe(1);
  expect(leg.inFlight).toBe(0);
  const extents: (readonly [number, number])[] = [];
  const extent = new Extent();
  for (let position = 0; position < 4.5 * GIB_SECTORS; position += extent.sectors) {
    zeroMap.getExtent(leg, position, 4.5 * GIB_SECTORS - position, extent);
    extents.push([extent.sectors, extent.flags]);
  }
  return { device, extents };
}

it('splits a large range into queries that fit an NBD request, and merges the results', () => {
  const { device, extents } = queryAll();
  expect(device.queries).toEqual([
    ...[0, 1, 2, 3].map((i) => [i * GIB_SECTORS, GIB_SECTORS]),
    [4 * GIB_SECTORS, GIB_SECTORS / 2],
  ]);
  expect(extents).toEqual([
    [3 * GIB_SECTORS, EXTENT_FLAG.ZERO],
    [1, EXTENT_FLAG.DATA],
    [1.5 * GIB_SECTORS - 1, EXTENT_FLAG.ZERO],
  ]);
});

it('stops querying a leg that has failed, and reports the whole range as data', () => {
  const { device, extents } = queryAll((leg) => leg.transition('fail'));
  expect(device.queries).toHaveLength(1);
  expect(extents).toEqual([[4.5 * GIB_SECTORS, EXTENT_FLAG.DATA]]);
});
