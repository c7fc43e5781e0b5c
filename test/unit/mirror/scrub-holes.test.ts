// Checks that a scrub skips ranges that are holes on all legs, but still compares a hole on one leg
// with data on another. The in-memory legs report holes either synchronously, like files, or
// through a query, like NBD servers.
//
// A region (4 KiB here) is the unit in which a scrub advances. A mismatch lists the legs in
// `groups` of identical data.
import { REQ_OP } from '../../../core/block/op.ts';
import {
  EXTENT_FLAG,
  type Extent,
  type ExtentSource,
  type ZeroQuery,
} from '../../../core/block/extent.ts';
import { type NativeLeg, NativeFixture, REGION_SECTORS } from './native-fixture.ts';

const REGIONS = 1000;

/**
 * Makes `leg` report, as a file does, that only `dataRegion` is allocated. -1 means that the whole
 * leg is a hole.
 */
function addAllocationMap(leg: NativeLeg, dataRegion: number): void {
  const getAllocation = (sector: number, sectors: number, extent: Extent): void => {
    const first = dataRegion * REGION_SECTORS;
    if (sector >= first + REGION_SECTORS || dataRegion < 0)
      extent.set(sectors, EXTENT_FLAG.ZERO | EXTENT_FLAG.HOLE);
    else if (sector < first)
      extent.set(Math.min(sectors, first - sector), EXTENT_FLAG.ZERO | EXTENT_FLAG.HOLE);
    else extent.set(Math.min(sectors, first + REGION_SECTORS - sector), EXTENT_FLAG.DATA);
  };
  Object.assign(leg, { getAllocation } satisfies ExtentSource);
}

/**
 * Like `addAllocationMap`, but `leg` answers asynchronous queries, as an NBD server does. A reply
 * ends at `dataRegion`.
 */
function addZeroQuery(leg: NativeLeg, dataRegion: number): void {
  const queryZeroes = (query: ZeroQuery): void => {
    const { sector, sectors } = query;
    query.count = 0;
    const isAfterData = sector >= (dataRegion + 1) * REGION_SECTORS;
    const end = Math.min(sector + sectors, isAfterData ? Infinity : dataRegion * REGION_SECTORS);
    if (end > sector) query.add(sector, end);
    leg.loop.defer(query);
  };
  Object.assign(leg, { queryZeroes } satisfies ExtentSource);
}

it.each([
  ['files', addAllocationMap],
  ['servers', addZeroQuery],
])(
  'skips holes on %s regardless of the rate limit, but compares a hole with data',
  (_, addHoleSupport) => {
    const fixture = new NativeFixture(REGIONS);
    const [a, b] = fixture.legs;
    if (a === undefined || b === undefined) throw new Error('the fixture must have two legs');
    addHoleSupport(a, -1);
    addHoleSupport(b, 700);
    const image = new Uint8Array((700 * REGION_SECTORS + 1) * 512);
    image[700 * REGION_SECTORS * 512] = 1;
    b.overwrite(image);
    fixture.drain();
    fixture.submitted = [];
    // At 1 KiB/s, reading everything would take an hour, but the test allows only 10 seconds.
    fixture.mirror.throttle.limits = { min: 1024, max: 1024 };
    expect(fixture.mirror.scrub.start('none', true)).toBeNull();
    fixture.drain();
    fixture.advanceTime(10_000);
    expect([0, 1].map((leg) => fixture.countDataSectors(leg, REQ_OP.READ))).toEqual([
      REGION_SECTORS,
      REGION_SECTORS,
    ]);
    expect(fixture.mirror.scrub.status()).toMatchObject({
      state: 'done',
      doneBytes: REGIONS * REGION_SECTORS * 512,
      holeSectors: (REGIONS - 1) * REGION_SECTORS,
      mismatchedSectors: 1,
      mismatches: [{ sector: 700 * REGION_SECTORS, groups: [[0], [1]] }],
    });
  },
);
