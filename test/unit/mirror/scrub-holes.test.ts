// Checks that a scrub skips ranges that are holes on all legs, but still compares a hole on one leg
// with data on another. The in-memory legs report holes either synchronously, like files, or
// through a query, like NBD servers.
//
// A region (4 KiB here) is the unit in which a scrub advances. A mismatch lists the legs in
// `groups` of identical data.
import { REQ_OP } from '../../../core/block/op.ts';
import {
  EXTENT_FLAG,
  MAX_QUERY_SECTORS,
  type Extent,
  type ExtentSource,
  type ZeroQuery,
} from '../../../core/block/extent.ts';
import { type FixtureLeg, MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';
import { HoleMap } from '../../../daemon/host/os/hole-map.ts';
import { at } from '../../sim/util/at.ts';

const REGIONS = 1000;

/**
 * Makes `leg` report, as a file does, that only `dataRegion` is allocated. -1 means that the whole
 * leg is a hole.
 */
function addAllocationMap(leg: FixtureLeg, dataRegion: number): void {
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
function addZeroQuery(leg: FixtureLeg, dataRegion: number): void {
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
    const fixture = new MirrorFixture(REGIONS);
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

describe('never-written space with corruption in its first sector', () => {
  const regionSectors = 8192;

  /** Returns a server without holes, whose first query ends as specified. */
  const server =
    (first: 'succeeds' | 'fails' | 'hangs') =>
    (leg: FixtureLeg): ExtentSource => {
      let queries = 0;
      const queryZeroes = (query: ZeroQuery): void => {
        const outcome = queries++ === 0 ? first : 'succeeds';
        query.count = 0;
        query.examinedSectors = outcome === 'succeeds' ? query.sectors : 0;
        // Holes in the answers for single regions keep the test from reading a gigabyte.
        if (query.sector > 0 && query.sectors <= regionSectors)
          query.add(query.sector, query.sector + query.sectors);
        if (outcome !== 'hangs') leg.loop.defer(query);
      };
      return { queryZeroes };
    };
  const local = (map: HoleMap) => (): ExtentSource => ({
    getAllocation: map.getAllocation.bind(map),
  });
  const find = (_: number, start: number) =>
    start === 0 ? null : { isHole: true, endBytes: 2 ** 40 };

  it.each([
    ['is skipped on a disk', local(new HoleMap(0, null)), []],
    ['is skipped on a server without holes', server('succeeds'), []],
    ['is read where lseek has failed', local(new HoleMap(0, { find })), [0]],
    ['is read where a query has failed', server('fails'), [0]],
    ['is read where a query has timed out', server('hangs'), [0]],
  ])('%s', (_, createSource, mismatches) => {
    const regions = (3 * MAX_QUERY_SECTORS) / regionSectors + 1;
    const fixture = new MirrorFixture(regions, { zeroed: true, regionSectors });
    const leg = at(fixture.legs, 1);
    addAllocationMap(at(fixture.legs, 0), -1);
    Object.assign(leg, createSource(leg));
    leg.overwrite(new Uint8Array(512).fill(1));
    fixture.drain();
    fixture.submitted = [];
    fixture.mirror.scrub.start('none', true);
    fixture.drain();
    fixture.advanceTime(10_000);
    expect(fixture.mirror.scrub.status()).toMatchObject({
      state: 'done',
      mismatches: mismatches.map((sector) => ({ sector })),
    });
    expect(fixture.countDataSectors(1, REQ_OP.READ)).toBeLessThanOrEqual(regionSectors);
  });
});
