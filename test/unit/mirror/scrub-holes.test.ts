// A scrub reads nothing where all legs show holes.
import { REQ_OP } from '../../../core/block/op.ts';
import { RUN, type Run, type ZeroQuery } from '../../../core/block/extent.ts';
import { type NativeLeg, NativeWorld, REGION } from './native-fixture.ts';

const REGIONS = 1000;

/** Where the leg holds data: one region, or none. */
function tellHoles(leg: NativeLeg, data: number): void {
  const allocationAt = (sector: number, sectors: number, run: Run): void => {
    const first = data * REGION;
    if (sector >= first + REGION || data < 0) run.set(sectors, RUN.ZERO | RUN.HOLE);
    else if (sector < first) run.set(Math.min(sectors, first - sector), RUN.ZERO | RUN.HOLE);
    else run.set(Math.min(sectors, first + REGION - sector), RUN.DATA);
  };
  Object.assign(leg, { allocationAt });
}

/** As `tellHoles`, of a server: it must be asked. */
function answerHoles(leg: NativeLeg, data: number): void {
  const askZeroes = (query: ZeroQuery): void => {
    const { sector, sectors } = query;
    query.count = 0;
    if (Math.floor(sector / REGION) !== data) query.add(sector, sector + sectors);
    leg.loop.defer(query);
  };
  Object.assign(leg, { askZeroes });
}

it.each([
  ['files', tellHoles],
  ['servers', answerHoles],
])('of %s, whatever the pace, but compares a hole with data', (_, tell) => {
  const world = new NativeWorld(REGIONS);
  const [a, b] = world.legs;
  if (a === undefined || b === undefined) throw new Error('two legs');
  tell(a, -1);
  tell(b, 700);
  const byte = new Uint8Array((700 * REGION + 1) * 512);
  byte[700 * REGION * 512] = 1;
  b.overwrite(byte);
  world.settle();
  world.sent = [];
  // At this pace reading all of it takes an hour; no time passes here.
  world.set.throttle.setLimits({ min: 1024, max: 1024 });
  expect(world.set.scrub.begin('none', true)).toBeNull();
  world.settle();
  world.pass(10_000);
  expect([0, 1].map((leg) => world.moved(leg, REQ_OP.READ))).toEqual([REGION, REGION]);
  expect(world.set.scrub.status()).toMatchObject({
    state: 'done',
    doneBytes: REGIONS * REGION * 512,
    holeSectors: (REGIONS - 1) * REGION,
    mismatchedSectors: 1,
    mismatches: [{ sector: 700 * REGION, groups: [[0], [1]] }],
  });
});
