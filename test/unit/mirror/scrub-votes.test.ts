// Repairs by a scrub. Who counts in one by the majority: a copy of another leg is no second witness.
import { REQ_OP } from '../../../core/block/op.ts';
import { detachDevice, ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture, REGION_SECTORS } from './native-fixture.ts';

const REGIONS = 10;
const TOTAL_SECTORS = REGIONS * REGION_SECTORS;

/** A set whose legs were all written by clients, long ago: after a crash nothing is in doubt. */
function createWrittenFixture(legs: number): NativeFixture {
  const fixture = new NativeFixture(REGIONS, { legs });
  for (let region = 0; region < REGIONS; region += 1) fixture.write(region, 1);
  fixture.advanceTime(20_000);
  return fixture;
}

function corruptLeg(fixture: NativeFixture, leg: number): void {
  at(fixture.legs, leg).overwrite(new Uint8Array(TOTAL_SECTORS * 512).fill(9));
  fixture.drain();
}

/** The leg leaves, and is copied from the others. */
function resyncLeg(fixture: NativeFixture, index: number): void {
  const leg = at(fixture.mirror.legs, index);
  ejectLegManually(fixture.mirror, leg);
  fixture.drain();
  reAddLeg(fixture.mirror, leg, at(fixture.legs, index), false, () => undefined);
  fixture.advanceTime(2000);
  expect(fixture.states()).not.toContain('resyncing');
}

function runScrub(fixture: NativeFixture, repair: ScrubRepair): object | null {
  expect(fixture.mirror.scrub.start(repair, true)).toBeNull();
  fixture.drain();
  return fixture.mirror.scrub.status();
}

function readContents(fixture: NativeFixture): readonly string[] {
  return fixture.legs.map((leg) =>
    Buffer.from(fixture.readImage(leg, TOTAL_SECTORS)).toString('hex'),
  );
}

it.each<[string, (fixture: NativeFixture) => void]>([
  ['the daemon goes on', () => undefined],
  ['it was stopped and started', (fixture) => expect(fixture.stop()).toBe(0)],
  ['it was killed', () => undefined],
])('copies of a rotten leg do not outvote the good one when %s', (label, stop) => {
  const fixture = createWrittenFixture(3);
  corruptLeg(fixture, 0);
  resyncLeg(fixture, 2);
  stop(fixture);
  if (label !== 'the daemon goes on') fixture.start();
  const before = readContents(fixture);
  const expectedCounts = {
    mismatchedSectors: TOTAL_SECTORS,
    repairedSectors: 0,
    mismatchedBytes: TOTAL_SECTORS * 512,
  };
  expect(runScrub(fixture, 'majority')).toMatchObject({ ...expectedCounts, voters: [0, 1] });
  expect(readContents(fixture)).toEqual(before);

  // The operator says which is right; then all are equal, and each has a vote.
  expect(runScrub(fixture, { fromLeg: 1 })).toMatchObject({
    mismatchedBytes: 0,
    voters: [0, 1, 2],
  });
  corruptLeg(fixture, 0);
  expect(runScrub(fixture, 'majority')).toMatchObject({
    repairedSectors: TOTAL_SECTORS,
    mismatchedBytes: 0,
  });
  expect(new Set(readContents(fixture))).toEqual(new Set([before[1]]));
});

it('two legs that agree outvote a copy that has rotted since', () => {
  const fixture = createWrittenFixture(3);
  resyncLeg(fixture, 2);
  corruptLeg(fixture, 2);
  expect(runScrub(fixture, 'majority')).toMatchObject({
    repairedSectors: TOTAL_SECTORS,
    mismatchedBytes: 0,
  });
});

it.each([
  ['one of three has no vote after it, also after a crash', 3, [0, 1]],
  ['one of two has: both are equal then', 2, [0, 1]],
])('a member that could not be read gets its region from another: %s', (_, legs, voters) => {
  const fixture = createWrittenFixture(legs);
  const faultyLeg = at(fixture.legs, legs - 1);
  faultyLeg.failureRule = { op: REQ_OP.READ, area: 'data' };
  for (let i = 0; i < legs; i += 1) fixture.read(3);
  faultyLeg.failureRule = null;
  fixture.advanceTime(1000);
  expect(fixture.states()).toBe(Array<string>(legs).fill('in-sync').join(' '));
  expect(at(fixture.mirror.legs, legs - 1).errors.read).toBe(1);
  expect(fixture.mirror.scrub.voters).toEqual(voters);
  fixture.start();
  expect(fixture.mirror.scrub.voters).toEqual(voters);
});

it('after a crash a region in doubt gets what two legs show, not what a rotten first one does', () => {
  const fixture = createWrittenFixture(3);
  const before = readContents(fixture);
  for (let region = 0; region < REGIONS; region += 1) fixture.write(region, 1);
  corruptLeg(fixture, 0);
  fixture.start();
  expect(readContents(fixture)).toEqual(before);
});

it('nobody repairs by a majority of which one leg is all', () => {
  const fixture = createWrittenFixture(3);
  resyncLeg(fixture, 1);
  resyncLeg(fixture, 2);
  expect(fixture.mirror.scrub.start('majority', true)).toBe('no-majority');
});

it.each([
  ['stopped', (fixture: NativeFixture) => fixture.stop()],
  ['killed', () => undefined],
])('that legs differ is known until they do no more, also when the daemon was %s', (_, stop) => {
  const fixture = createWrittenFixture(2);
  corruptLeg(fixture, 1);
  runScrub(fixture, 'none');
  stop(fixture);
  fixture.start();
  expect(fixture.mirror.scrub.status()).toMatchObject({
    state: 'done',
    mismatchedBytes: TOTAL_SECTORS * 512,
  });
  // Another look that is not at its end has not refuted it.
  for (let region = 0; region < REGIONS; region += 1) fixture.write(region, 2);
  expect(fixture.mirror.scrub.start('none', true)).toBeNull();
  fixture.mirror.scrub.stop();
  fixture.drain();
  expect(fixture.mirror.scrub.status()).toMatchObject({
    state: 'stopped',
    mismatchedBytes: TOTAL_SECTORS * 512,
  });
  expect(runScrub(fixture, 'none')).toMatchObject({ mismatchedBytes: 0 });
  stop(fixture);
  fixture.start();
  expect(fixture.mirror.scrub.status()).toMatchObject({ mismatchedBytes: 0 });
});

// A repair is a write: legs that are out lack it.
it.each([
  ['the daemon goes on', false],
  ['the daemon is killed', true],
])('a leg that was out gets what a repair has written when %s', (_, isKilled) => {
  // The marks are taken back: nothing but the repair says that the region was written.
  const fixture = createWrittenFixture(3);
  expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 2))).toBe(true);
  fixture.drain();
  const corruptData = new Uint8Array(REGION_SECTORS * 512).fill(9);
  for (const leg of fixture.legs.slice(1)) leg.overwriteAt(3 * REGION_SECTORS, corruptData);
  fixture.drain();
  expect(runScrub(fixture, { fromLeg: 0 })).toMatchObject({ repairedSectors: REGION_SECTORS });
  if (isKilled) fixture.start();

  const failedLeg = at(fixture.mirror.legs, 2);
  if (failedLeg.device !== null) detachDevice(failedLeg);
  fixture.submitted = [];
  reAddLeg(fixture.mirror, failedLeg, at(fixture.legs, 2), true, () => undefined);
  fixture.advanceTime(2000);
  expect(fixture.states()).toBe('in-sync in-sync in-sync');
  expect(fixture.countDataSectors(2, REQ_OP.WRITE)).toBe(REGION_SECTORS);
  expect(new Set(readContents(fixture)).size).toBe(1);
});
