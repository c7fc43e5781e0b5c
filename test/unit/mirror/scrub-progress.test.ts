// Tests the progress that a scrub reports, and that a scrub resumes from its checkpoint after a
// restart. `MirrorFixture` runs the mirror on in-memory legs with real metadata. The progress of a
// resync is tested in test/sim/scenarios/slow-resync.ts.
//
// A region (4 KiB here) is the unit in which a scrub advances.
import { formatScrubSummary } from '../../../cli/format/scrub-resync.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';
import { editable } from '../../support/editable.ts';

const REGIONS = 400;
const REGION_BYTES = REGION_SECTORS * 512;

/**
 * Runs the loop until the scrub has checked at least `regions` regions, and returns the actual
 * number. The reads for later regions may still be in flight.
 * @throws Error if the scrub does not get that far in 100,000 runs of the loop.
 */
function scrubUntil(fixture: MirrorFixture, regions: number): number {
  for (let turn = 0; turn < 100_000; turn += 1) {
    const doneRegions = (fixture.mirror.scrub.status()?.doneBytes ?? 0) / REGION_BYTES;
    if (doneRegions >= regions) return doneRegions;
    fixture.loop.run();
  }
  throw new Error('the scrub makes no progress');
}

/**
 * Clears `fixture.submitted`, the list of bios that the legs received, and starts a scrub. The
 * scrub resumes from the checkpoint (the saved position) of an unfinished scrub with the same
 * repair mode, if there is one.
 */
function startScrub(fixture: MirrorFixture, repair: ScrubRepair = 'none'): void {
  fixture.submitted = [];
  expect(fixture.mirror.scrub.start(repair, false)).toBeNull();
}

/**
 * Starts or resumes a scrub, runs it to the end, and returns the number of regions that it read
 * from leg 0.
 */
function scrubAndCountReads(fixture: MirrorFixture, repair: ScrubRepair = 'none'): number {
  startScrub(fixture, repair);
  fixture.drain();
  expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'done' });
  return fixture.countDataSectors(0, REQ_OP.READ) / REGION_SECTORS;
}

/** Starts the mirror again, and returns the region at which its scrub has continued. */
function restartAndContinue(fixture: MirrorFixture): number {
  let firstRegion = NaN;
  fixture.mirrorOptions = {
    onEvent: (event) => {
      if (event.kind === 'scrub-started') firstRegion = event.firstRegion;
    },
  };
  fixture.start();
  expect(fixture.mirror.scrub.status()).toMatchObject({
    state: 'done',
    doneBytes: REGIONS * REGION_BYTES,
  });
  return firstRegion;
}

describe('a scrub', () => {
  it('resumes after a clean restart with its counters and repair mode', () => {
    const fixture = new MirrorFixture(REGIONS, { legs: 3 });
    at(fixture.legs, 1).overwrite(new Uint8Array(512).fill(9));
    startScrub(fixture, 'majority');
    scrubUntil(fixture, 150);
    expect(fixture.stop()).toBe(0);
    const doneRegions = restartAndContinue(fixture);
    const resumed = fixture.mirror.scrub.status();
    expect(resumed).toMatchObject({ repair: 'majority', mismatchedRanges: 1 });
    expect(resumed).toMatchObject({ mismatchedSectors: 1, repairedSectors: 1, mismatches: [] });
    expect(doneRegions).toBeGreaterThanOrEqual(150);
    expect(doneRegions).toBeLessThan(REGIONS);
    // After a finished scrub, the next one starts from the beginning.
    expect(fixture.stop()).toBe(0);
    fixture.start();
    expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 1 });
    expect(scrubAndCountReads(fixture)).toBe(REGIONS);
  });

  it('resumes after a crash from its last periodic checkpoint, and never from a later position', () => {
    const fixture = new MirrorFixture(REGIONS);
    startScrub(fixture);
    scrubUntil(fixture, 100);
    fixture.clock.advance(61_000);
    const checkpointRegions = scrubUntil(fixture, 110);
    scrubUntil(fixture, 300);
    // Starting again without a stop simulates a crash.
    const doneRegions = restartAndContinue(fixture);
    expect(doneRegions).toBeGreaterThan(90);
    expect(doneRegions).toBeLessThanOrEqual(checkpointRegions + 16);
  });

  it('remembers the source leg of a repair across a restart', () => {
    const fixture = new MirrorFixture(REGIONS, { legs: 3 });
    startScrub(fixture, { fromLeg: 2 });
    scrubUntil(fixture, 50);
    expect(fixture.stop()).toBe(0);
    fixture.start();
    expect(fixture.mirror.scrub.status()).toMatchObject({ state: 'stopped', fromLeg: 2 });
    // A scrub with a different repair mode starts from the beginning.
    expect(scrubAndCountReads(fixture)).toBe(REGIONS);
  });
});

it('counts regions that are current on only one leg as skipped, and records no date', () => {
  const fixture = new MirrorFixture(10);
  fixture.mirrorOptions = { wallClockMs: () => 5000 };
  const mirror = fixture.start();
  editable(at(mirror.legs, 0).outOfSync).setRange(3, 5);
  expect(mirror.scrub.start('none', true)).toBeNull();
  fixture.drain();
  const status = mirror.scrub.status();
  expect(status).toMatchObject({
    state: 'done',
    doneBytes: 10 * REGION_SECTORS * 512,
    outOfSyncSectors: 3 * REGION_SECTORS,
    atMs: null,
  });
  expect(status === null ? '' : formatScrubSummary({ ...status, cause: null })).toBe(
    'incomplete (not every leg was read), no mismatches in what was read: 28 KiB compared, 12 KiB skipped (out of sync)',
  );
});

it('starts again after a restart if it has skipped regions', () => {
  const fixture = new MirrorFixture(REGIONS);
  const outOfSync = editable(at(fixture.mirror.legs, 0).outOfSync);
  outOfSync.setRange(3, 3);
  startScrub(fixture);
  scrubUntil(fixture, 100);
  outOfSync.clear(3);
  expect(fixture.stop()).toBe(0);
  expect(restartAndContinue(fixture)).toBe(0);
});
