// A scrub reads nothing where all legs show holes.
import { REQ_OP } from '../../../core/block/op.ts';
import { EXTENT_FLAG, type Extent, type ZeroQuery } from '../../../core/block/extent.ts';
import { type NativeLeg, NativeFixture, REGION_SECTORS } from './native-fixture.ts';

const REGIONS = 1000;

/** Where the leg holds data: one region, or none. */
function addAllocationMap(leg: NativeLeg, dataRegion: number): void {
  const getAllocation = (sector: number, sectors: number, run: Extent): void => {
    const first = dataRegion * REGION_SECTORS;
    if (sector >= first + REGION_SECTORS || dataRegion < 0)
      run.set(sectors, EXTENT_FLAG.ZERO | EXTENT_FLAG.HOLE);
    else if (sector < first)
      run.set(Math.min(sectors, first - sector), EXTENT_FLAG.ZERO | EXTENT_FLAG.HOLE);
    else run.set(Math.min(sectors, first + REGION_SECTORS - sector), EXTENT_FLAG.DATA);
  };
  Object.assign(leg, { getAllocation });
}

/** As `addAllocationMap`, of a server: it must be asked. */
function addZeroQuery(leg: NativeLeg, dataRegion: number): void {
  const queryZeroes = (query: ZeroQuery): void => {
    const { sector, sectors } = query;
    query.count = 0;
    if (Math.floor(sector / REGION_SECTORS) !== dataRegion) query.add(sector, sector + sectors);
    leg.loop.defer(query);
  };
  Object.assign(leg, { queryZeroes });
}

it.each([
  ['files', addAllocationMap],
  ['servers', addZeroQuery],
])('of %s, whatever the pace, but compares a hole with data', (_, addHoleSupport) => {
  const fixture = new NativeFixture(REGIONS);
  const [a, b] = fixture.legs;
  if (a === undefined || b === undefined) throw new Error('two legs');
  addHoleSupport(a, -1);
  addHoleSupport(b, 700);
  const image = new Uint8Array((700 * REGION_SECTORS + 1) * 512);
  image[700 * REGION_SECTORS * 512] = 1;
  b.overwrite(image);
  fixture.drain();
  fixture.submitted = [];
  // At this pace reading all of it takes an hour; no time passes here.
  fixture.mirror.throttle.setLimits({ min: 1024, max: 1024 });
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
});
