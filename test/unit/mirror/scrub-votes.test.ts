// Tests repairs by a scrub. In a repair by majority, each leg that "has a vote" counts for its own
// data, and the data with a majority overwrites the other copies. A leg that was resynced from
// another leg is no independent evidence, because it may have copied corruption. Such a leg has no
// vote until a scrub has found or made the legs identical. `MirrorFixture` runs the mirror on
// in-memory legs, and calling `start` without `stop` simulates a crash.
//
// A clean region has no recent writes, so it needs no resync after a crash.
import { REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';

const REGIONS = 10;
const TOTAL_SECTORS = REGIONS * REGION_SECTORS;

/**
 * Returns a mirror in which every region has been written and is clean again, so that a crash
 * causes no resync.
 */
function createWrittenFixture(legs: number): MirrorFixture {
  const fixture = new MirrorFixture(REGIONS, { legs });
  for (let region = 0; region < REGIONS; region += 1) fixture.write(region, 1);
  fixture.advanceTime(20_000);
  return fixture;
}

/** Fills the data area of a leg with the byte 9, without the mirror's knowledge. */
function corruptLeg(fixture: MirrorFixture, leg: number): void {
  at(fixture.legs, leg).overwrite(new Uint8Array(TOTAL_SECTORS * 512).fill(9));
  fixture.drain();
}

/**
 * Fails a leg, re-adds it with a full resync from the other legs, and asserts that the resync has
 * ended two seconds later.
 */
function resyncLeg(fixture: MirrorFixture, index: number): void {
  const leg = at(fixture.mirror.legs, index);
  ejectLegManually(fixture.mirror, leg);
  fixture.drain();
  reAddLeg(fixture.mirror, leg, at(fixture.legs, index), false, () => undefined);
  fixture.advanceTime(2000);
  expect(fixture.states()).not.toContain('resyncing');
}

/**
 * Runs a scrub from the beginning and returns its final status. `repair` is "none" to only compare
 * the legs, "majority" to repair by vote, or `{ fromLeg }` to repair from that leg. In the status,
 * `mismatchedSectors` counts the differences found, and `mismatchedBytes` those that remain.
 */
function runScrub(fixture: MirrorFixture, repair: ScrubRepair): object | null {
  expect(fixture.mirror.scrub.start(repair, true)).toBeNull();
  fixture.drain();
  return fixture.mirror.scrub.status();
}

/** Returns the data of each leg as a hex string. */
function readContents(fixture: MirrorFixture): readonly string[] {
  return fixture.legs.map((leg) =>
    Buffer.from(fixture.readImage(leg, TOTAL_SECTORS)).toString('hex'),
  );
}

it.each<[string, (fixture: MirrorFixture) => void]>([
  ['the daemon keeps running', () => undefined],
  ['the daemon is restarted', (fixture) => expect(fixture.stop()).toBe(0)],
  ['the daemon is killed', () => undefined],
])('does not let a copy of a corrupt leg outvote the good leg when %s', (label, stop) => {
  const fixture = createWrittenFixture(3);
  corruptLeg(fixture, 0);
  resyncLeg(fixture, 2);
  stop(fixture);
  if (label !== 'the daemon keeps running') fixture.start();
  const before = readContents(fixture);
  const expectedCounts = {
    mismatchedSectors: TOTAL_SECTORS,
    repairedSectors: 0,
    mismatchedBytes: TOTAL_SECTORS * 512,
  };
  expect(runScrub(fixture, 'majority')).toMatchObject({ ...expectedCounts, voters: [0, 1] });
  expect(readContents(fixture)).toEqual(before);

  // The operator repairs from leg 1. The legs are then identical, so all of them have a vote again.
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

it('repairs a resynced leg that became corrupt later from the two legs that agree', () => {
  const fixture = createWrittenFixture(3);
  resyncLeg(fixture, 2);
  corruptLeg(fixture, 2);
  expect(runScrub(fixture, 'majority')).toMatchObject({
    repairedSectors: TOTAL_SECTORS,
    mismatchedBytes: 0,
  });
});

it.each([
  ['one of three legs loses its vote, even across a crash', 3, [0, 1]],
  ['one of two legs keeps its vote, because both are then identical', 2, [0, 1]],
])('after a read error is repaired from another leg, %s', (_, legs, voters) => {
  const fixture = createWrittenFixture(legs);
  const faultyLeg = at(fixture.legs, legs - 1);
  faultyLeg.failureRule = { op: REQ_OP.READ, area: 'data' };
  for (let i = 0; i < legs; i += 1) fixture.read(3);
  faultyLeg.failureRule = null;
  fixture.advanceTime(1000);
  expect(fixture.states()).toBe(Array<string>(legs).fill('in-sync').join(' '));
  expect(at(fixture.mirror.legs, legs - 1).health.errors.read).toBe(1);
  expect(fixture.mirror.scrub.voters).toEqual(voters);
  fixture.start();
  expect(fixture.mirror.scrub.voters).toEqual(voters);
});

it.each([0, 1])(
  'does not let corrupt leg %i win a vote after a crash during the repair of a read error',
  (corrupt) => {
    const fixture = createWrittenFixture(3);
    const [goodData] = readContents(fixture);
    const faultyLeg = at(fixture.legs, 2);
    corruptLeg(fixture, corrupt);
    for (const leg of fixture.legs) leg.heldArea = 'superblock';
    faultyLeg.failureRule = { op: REQ_OP.READ, area: 'data' };
    for (let i = 0; i < 3; i += 1) fixture.read(3);
    expect(faultyLeg.held).not.toEqual([]);
    faultyLeg.failureRule = null;
    for (const leg of fixture.legs) leg.heldArea = null;
    fixture.start();
    runScrub(fixture, 'majority');
    expect(readContents(fixture)).toEqual([goodData, goodData, goodData]);
  },
);

it('resyncs dirty regions after a crash from the majority instead of from a corrupt first leg', () => {
  const fixture = createWrittenFixture(3);
  const before = readContents(fixture);
  for (let region = 0; region < REGIONS; region += 1) fixture.write(region, 1);
  corruptLeg(fixture, 0);
  fixture.start();
  expect(readContents(fixture)).toEqual(before);
});

it('refuses a repair by majority if only one leg has a vote', () => {
  const fixture = createWrittenFixture(3);
  resyncLeg(fixture, 1);
  resyncLeg(fixture, 2);
  expect(fixture.mirror.scrub.start('majority', true)).toBe('no-majority');
});

it.each([
  ['stopped', (fixture: MirrorFixture) => fixture.stop()],
  ['killed', () => undefined],
])('reports a mismatch until a complete scrub finds none, even if the daemon was %s', (_, stop) => {
  const fixture = createWrittenFixture(2);
  corruptLeg(fixture, 1);
  runScrub(fixture, 'none');
  stop(fixture);
  fixture.start();
  expect(fixture.mirror.scrub.status()).toMatchObject({
    state: 'done',
    mismatchedBytes: TOTAL_SECTORS * 512,
  });
  // The writes make the legs identical, but an unfinished scrub does not prove that.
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

// A repair is a write, so the mirror must mark the region as out of sync on every inactive (for
// example, failed) leg. Otherwise, the bitmap resync of such a leg would skip the repaired region.
it.each([
  ['the daemon keeps running', false],
  ['the daemon is killed', true],
])(
  'resyncs a repaired region to a leg that was inactive during the repair when %s',
  (_, isKilled) => {
    // All regions start clean, so only the repair can mark the region for the resync.
    const fixture = createWrittenFixture(3);
    expect(ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 2))).toBe(true);
    fixture.drain();
    const corruptData = new Uint8Array(REGION_SECTORS * 512).fill(9);
    for (const leg of fixture.legs.slice(1)) leg.overwriteAt(3 * REGION_SECTORS, corruptData);
    fixture.drain();
    expect(runScrub(fixture, { fromLeg: 0 })).toMatchObject({ repairedSectors: REGION_SECTORS });
    if (isKilled) fixture.start();

    const failedLeg = at(fixture.mirror.legs, 2);
    if (failedLeg.device !== null) failedLeg.detachDevice();
    fixture.submitted = [];
    reAddLeg(fixture.mirror, failedLeg, at(fixture.legs, 2), true, () => undefined);
    fixture.advanceTime(2000);
    expect(fixture.states()).toBe('in-sync in-sync in-sync');
    expect(fixture.countDataSectors(2, REQ_OP.WRITE)).toBe(REGION_SECTORS);
    expect(new Set(readContents(fixture)).size).toBe(1);
  },
);
