import { MemoryDevice } from '../../../core/block/memory-device.ts';
import {
  MAX_QUERY_SECTORS,
  Extent,
  EXTENT_FLAG,
  type ZeroQuery,
} from '../../../core/block/extent.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { ZeroMap } from '../../../core/mirror/resync/zero-map.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';

const GIB_SECTORS = MAX_QUERY_SECTORS;
const START_SECTOR = 8;
const loop = createManualLoop();

/** All of it reads as zeros but for one sector, 3 GiB behind the start of the leg. */
class SparseDevice extends MemoryDevice {
  readonly queries: (readonly [number, number])[] = [];
  /** Called with each question. */
  onQuery = (): void => undefined;

  queryZeroes(query: ZeroQuery): void {
    const { sector, sectors } = query;
    const dataSector = START_SECTOR + 3 * GIB_SECTORS;
    this.queries.push([sector, sectors]);
    this.onQuery();
    query.count = 0;
    if (sector === dataSector) query.add(dataSector + 1, sector + sectors);
    else query.add(sector, sector + sectors);
    this.loop.defer(query);
  }
}

function queryAll(onQuery: (leg: Leg) => void = () => undefined): {
  readonly device: SparseDevice;
  readonly extents: readonly (readonly [number, number])[];
} {
  const device = new SparseDevice(loop, 16 * GIB_SECTORS);
  const leg = new Leg(0, 'far', START_SECTOR, device, 'in-sync', 4);
  device.onQuery = () => onQuery(leg);
  let answers = 0;
  const zeroMap = new ZeroMap({ onZeroMapReady: () => (answers += 1) }, 1);
  expect(zeroMap.query([leg], 0, 4.5 * GIB_SECTORS)).toBe(true);
  runUntilIdle(loop);
  expect([answers, leg.inFlight]).toEqual([1, 0]);
  const extents: (readonly [number, number])[] = [];
  const extent = new Extent();
  for (let position = 0; position < 4.5 * GIB_SECTORS; position += extent.sectors) {
    zeroMap.getExtent(leg, position, 4.5 * GIB_SECTORS - position, extent);
    extents.push([extent.sectors, extent.flags]);
  }
  return { device, extents };
}

it('asks for a long region in pieces that an NBD length can say, and knows all of it', () => {
  const { device, extents } = queryAll();
  expect(device.queries).toEqual([
    ...[0, 1, 2, 3].map((i) => [START_SECTOR + i * GIB_SECTORS, GIB_SECTORS]),
    [START_SECTOR + 4 * GIB_SECTORS, GIB_SECTORS / 2],
  ]);
  expect(extents).toEqual([
    [3 * GIB_SECTORS, EXTENT_FLAG.ZERO],
    [1, EXTENT_FLAG.DATA],
    [1.5 * GIB_SECTORS - 1, EXTENT_FLAG.ZERO],
  ]);
});

it('asks no more of a leg that has left the set, and believes nothing of it', () => {
  const { device, extents } = queryAll((leg) => (leg.state = 'failed'));
  expect(device.queries).toHaveLength(1);
  expect(extents).toEqual([[4.5 * GIB_SECTORS, EXTENT_FLAG.DATA]]);
});
