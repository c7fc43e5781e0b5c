// How far a scrub is, and that it goes on there after a restart. (The filling of a leg: test/sim/scenarios/slow-resync.)
import { formatScrubSummary } from '../../../cli/format/scrub-resync.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS } from './native-fixture.ts';

const REGIONS = 400;
const REGION_BYTES = REGION_SECTORS * 512;

/** The loop turns until so many regions have been checked; some more are under way. */
function scrubUntil(fixture: NativeFixture, regions: number): number {
  for (let turn = 0; turn < 100_000; turn += 1) {
    const doneRegions = (fixture.mirror.scrub.status()?.doneBytes ?? 0) / REGION_BYTES;
    if (doneRegions >= regions) return doneRegions;
    fixture.loop.run();
  }
  throw new Error('the scrub stands still');
}

function startScrub(fixture: NativeFixture, repair: ScrubRepair = 'none'): void {
  fixture.submitted = [];
  expect(fixture.mirror.scrub.start(repair, false)).toBeNull();
}

/** Regions read of leg 0 by the scrub that begins now. */
function scrubAndCountReads(fixture: NativeFixture, repair: ScrubRepair = 'none'): number {
  startScrub(fixture, repair);
  fixture.drain();
  expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'done' });
  return fixture.countDataSectors(0, REQ_OP.READ) / REGION_SECTORS;
}

describe('a scrub', () => {
  it('goes on after a clean restart, with its counts and its kind', () => {
    const fixture = new NativeFixture(REGIONS, { legs: 3 });
    at(fixture.legs, 1).overwrite(new Uint8Array(512).fill(9));
    startScrub(fixture, 'majority');
    scrubUntil(fixture, 150);
    expect(fixture.stop()).toBe(0);
    fixture.start();
    const resumed = fixture.mirror.scrub.status();
    expect(resumed).toMatchObject({ state: 'stopped', repair: 'majority', mismatchedRanges: 1 });
    expect(resumed).toMatchObject({ mismatchedSectors: 1, repairedSectors: 1, mismatches: [] });
    const doneRegions = (resumed?.doneBytes ?? 0) / REGION_BYTES;
    expect(doneRegions).toBeGreaterThanOrEqual(150);
    expect(doneRegions).toBeLessThan(REGIONS);
    expect(scrubAndCountReads(fixture, 'majority')).toBe(REGIONS - doneRegions);
    // One that is done is not gone on with.
    expect(fixture.stop()).toBe(0);
    fixture.start();
    expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 1 });
    expect(scrubAndCountReads(fixture)).toBe(REGIONS);
  });

  it('goes on after a crash from where it was a minute before, never from further on', () => {
    const fixture = new NativeFixture(REGIONS);
    startScrub(fixture);
    scrubUntil(fixture, 100);
    fixture.clock.advance(61_000);
    const checkpointRegions = scrubUntil(fixture, 110);
    scrubUntil(fixture, 300);
    // Nobody ends it: another life on the same legs.
    fixture.start();
    const doneRegions = (fixture.mirror.scrub.status()?.doneBytes ?? 0) / REGION_BYTES;
    expect(doneRegions).toBeGreaterThan(90);
    expect(doneRegions).toBeLessThanOrEqual(checkpointRegions + 16);
    expect(scrubAndCountReads(fixture)).toBe(REGIONS - doneRegions);
  });

  it('knows the leg that repairs again, and begins anew when another kind is asked for', () => {
    const fixture = new NativeFixture(REGIONS, { legs: 3 });
    startScrub(fixture, { fromLeg: 2 });
    scrubUntil(fixture, 50);
    expect(fixture.stop()).toBe(0);
    fixture.start();
    expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'stopped', fromLeg: 2 });
    // Another kind of scrub begins anew.
    expect(scrubAndCountReads(fixture)).toBe(REGIONS);
  });
});

it('regions that only one leg has are done, and not compared', () => {
  const fixture = new NativeFixture(10);
  const { mirror } = fixture;
  at(mirror.legs, 0).outOfSync.setRange(3, 5);
  expect(mirror.scrub.start('none', true)).toBeNull();
  fixture.drain();
  const status = mirror.scrub.status();
  expect(status).toMatchObject({
    state: 'done',
    doneBytes: 10 * REGION_SECTORS * 512,
    outOfSyncSectors: 3 * REGION_SECTORS,
  });
  expect(status === null ? '' : formatScrubSummary({ ...status, cause: null })).toBe(
    'done, no mismatches: 28 KiB compared, 12 KiB skipped (out of sync)',
  );
});
