// Tests how a scrub of a two-leg mirror uses checksums to decide which leg is corrupt, since two
// legs cannot form a majority. `MirrorFixture` runs the mirror on in-memory legs, where one region
// is one 4 KiB checksum block.
import { locateChecksums } from '../../../core/mirror/format/layout.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';

/** Long enough for the mirror to write pending checksums and clear its write-intent bits. */
const BITMAP_CLEAN_MS = 12_000;

/**
 * Returns a mirror in which regions 5, 6 and 7 are filled with their own numbers and have stored
 * checksums.
 */
function createFixture(legs = 2, verifyReads = false): MirrorFixture {
  const fixture = new MirrorFixture(300, { legs, checksums: true });
  if (verifyReads) {
    fixture.mirrorOptions = { verifyReads };
    fixture.stop();
    fixture.start();
  }
  for (const region of [5, 6, 7]) fixture.write(region, region);
  fixture.advanceTime(BITMAP_CLEAN_MS);
  return fixture;
}

/** Fills a region of one leg with the byte `fill`, bypassing the mirror and its checksums. */
function corruptRegion(fixture: MirrorFixture, leg: number, region: number, fill = 99): void {
  at(fixture.legs, leg).overwriteAt(region * REGION_SECTORS, new Uint8Array(4096).fill(fill));
  fixture.drain();
}

/**
 * Overwrites the whole checksum area of a leg with the byte `fill`. Zero makes every checksum
 * unknown.
 */
function corruptChecksums(fixture: MirrorFixture, leg: number, fill: number): void {
  const device = at(fixture.legs, leg);
  const area = locateChecksums(device.sectors, {
    dataSectors: fixture.dataSectors,
    regionSectors: REGION_SECTORS,
  });
  if (area === null) throw new Error('the leg has no checksum area');
  device.overwriteAt(area.firstSector, new Uint8Array(area.sectors * 512).fill(fill));
  fixture.drain();
}

/**
 * Runs a complete scrub and returns its mismatches. With `repair` "none", the scrub only compares.
 * With "majority", it repairs from the leg that matches the checksum. `right` is the leg found to
 * be correct, or null if undecided.
 */
function runScrub(fixture: MirrorFixture, repair: ScrubRepair = 'none') {
  expect(fixture.mirror.scrub.start(repair, true)).toBeNull();
  fixture.drain();
  fixture.advanceTime(1000);
  const status = fixture.mirror.scrub.status();
  expect(status?.state).toBe('done');
  return (status?.mismatches ?? []).map(({ sector, right = null, repaired }) => {
    return { region: sector / REGION_SECTORS, right, repaired };
  });
}

/** Returns the first byte of `region` on each leg. */
const readFirstBytes = (fixture: MirrorFixture, region: number): number[] =>
  fixture.legs.map((leg) =>
    at(fixture.readImage(leg, fixture.dataSectors), region * REGION_SECTORS * 512),
  );

describe('a scrub of two legs with checksums', () => {
  it.each([0, 1])('repairs leg %d from the other leg', (leg) => {
    const fixture = createFixture();
    corruptRegion(fixture, leg, 6);
    expect(runScrub(fixture, 'majority')).toEqual([{ region: 6, right: 1 - leg, repaired: true }]);
    expect(readFirstBytes(fixture, 6)).toEqual([6, 6]);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    corruptRegion(fixture, 1 - leg, 6);
    expect(runScrub(fixture, 'majority')).toEqual([{ region: 6, right: leg, repaired: true }]);
  });

  it.each([0, 1])('repairs the data even if the checksums on leg %d are corrupt too', (leg) => {
    const fixture = createFixture();
    corruptRegion(fixture, 0, 6);
    corruptChecksums(fixture, leg, 77);
    expect(runScrub(fixture, 'majority')).toEqual([{ region: 6, right: 1, repaired: true }]);
    expect(readFirstBytes(fixture, 6)).toEqual([6, 6]);
  });

  it('repairs nothing if the checksums are unknown, whether one leg or both are corrupt', () => {
    const fixture = createFixture();
    corruptRegion(fixture, 0, 6, 1);
    corruptRegion(fixture, 1, 6, 2);
    corruptRegion(fixture, 0, 9, 3);
    for (const leg of [0, 1]) corruptChecksums(fixture, leg, 0);
    expect(runScrub(fixture, 'majority')).toEqual([
      { region: 6, right: null, repaired: false },
      { region: 9, right: null, repaired: false },
    ]);
    expect(readFirstBytes(fixture, 6)).toEqual([1, 2]);
  });

  it('identifies the correct leg for a block that has just been written', () => {
    const fixture = createFixture();
    fixture.write(6, 8);
    corruptRegion(fixture, 0, 6, 6);
    expect(runScrub(fixture)).toEqual([{ region: 6, right: 1, repaired: false }]);
  });

  it('stores missing checksums where the legs agree, so that they survive a crash', () => {
    const fixture = createFixture();
    for (const leg of [0, 1]) corruptChecksums(fixture, leg, 0);
    expect(runScrub(fixture)).toEqual([]);
    fixture.advanceTime(BITMAP_CLEAN_MS);
    fixture.start();
    corruptRegion(fixture, 1, 7);
    expect(runScrub(fixture)).toEqual([{ region: 7, right: 0, repaired: false }]);
  });

  it('keeps the copy that matches the checksum in a forced repair from the other leg', () => {
    const fixture = createFixture();
    corruptRegion(fixture, 0, 6, 50);
    runScrub(fixture, { fromLeg: 0, acceptsBadBlocks: true });
    expect(readFirstBytes(fixture, 6)).toEqual([50, 6]);
  });
});

describe('a block for which no leg matches the checksum', () => {
  it.each([1, 2, 3])('is reported, and not repaired by vote, with %d legs', (legs) => {
    const fixture = createFixture(legs);
    for (let leg = 0; leg < legs; leg += 1) corruptRegion(fixture, leg, 6, leg === 2 ? 98 : 99);
    expect(runScrub(fixture, 'majority')).toEqual([{ region: 6, right: null, repaired: false }]);
    expect(runScrub(fixture, { fromLeg: 0 })).toMatchObject([{ repaired: false }]);
    expect(fixture.mirror.scrub.status()?.mismatchedBytes).toBe(4096);
    fixture.write(6, 6);
    expect(runScrub(fixture)).toEqual([]);
    expect(fixture.mirror.scrub.status()?.mismatchedBytes).toBe(0);
  });

  it('is accepted by a forced repair, and gets a new checksum', () => {
    const fixture = createFixture();
    for (const leg of [0, 1]) corruptRegion(fixture, leg, 6);
    const forced = { fromLeg: 0, acceptsBadBlocks: true };
    expect(runScrub(fixture, forced)).toMatchObject([{ region: 6, repaired: true }]);
    expect(runScrub(fixture)).toEqual([]);
    corruptRegion(fixture, 1, 6, 6);
    expect(runScrub(fixture)).toEqual([{ region: 6, right: 0, repaired: false }]);
  });

  it('is reported after a verified read has failed on it', () => {
    const fixture = createFixture(2, true);
    for (const leg of [0, 1]) corruptRegion(fixture, leg, 6);
    expect(fixture.read(6)).not.toBe(0);
    expect(runScrub(fixture)).toEqual([{ region: 6, right: null, repaired: false }]);
  });
});

describe('repeated corruption on a leg', () => {
  /** Corrupts regions 5 to 7 of leg 0, and lets client reads find the first two. */
  function createRottenFixture(): MirrorFixture {
    const fixture = createFixture(2, true);
    for (const region of [5, 6, 7]) corruptRegion(fixture, 0, region);
    for (const region of [5, 5, 6, 6]) expect(fixture.read(region)).toBe(0);
    return fixture;
  }
  const getFlags = ({ mirror }: MirrorFixture): boolean[] =>
    mirror.legs.map((leg) => leg.needsScrub);

  it('starts a scrub that repairs the rest, even if the mirror restarts first', () => {
    const fixture = createRottenFixture();
    expect(fixture.stop()).toBe(0);
    fixture.start();
    expect(getFlags(fixture)).toEqual([true, false]);
    fixture.advanceTime(3000);
    expect(readFirstBytes(fixture, 7)).toEqual([7, 7]);
    fixture.start();
    expect(getFlags(fixture)).toEqual([false, false]);
  });

  it('lets a requested scrub replace the automatic one, and does not restart a stopped one', () => {
    const fixture = createRottenFixture();
    const { scrub } = fixture.mirror;
    fixture.clock.advance(1000);
    expect(scrub.isRunning).toBe(true);
    expect(scrub.start('none', false)).toBeNull();
    scrub.stop();
    fixture.advanceTime(5000);
    expect(scrub.status()?.state).toBe('stopped');
    expect(getFlags(fixture)).toEqual([true, false]);
  });
});

it('requires a scrub of a leg that was absent when known mismatches seemed to be gone', () => {
  const fixture = createFixture();
  corruptRegion(fixture, 1, 6);
  runScrub(fixture);
  fixture.mirror.transitions.ejectLeg(at(fixture.mirror.legs, 1), { code: 'failed-manually' });
  expect(runScrub(fixture)).toEqual([]);
  expect(fixture.mirror.legs.map(({ needsScrub }) => needsScrub)).toEqual([false, true]);
});

describe('after a crash', () => {
  /** Returns a mirror whose scrub has started, but has not reached the corrupt region 7. */
  function startPausedScrub(repair: ScrubRepair): MirrorFixture {
    const fixture = createFixture();
    corruptRegion(fixture, 1, 7);
    fixture.mirror.scrub.pause(() => undefined);
    expect(fixture.mirror.scrub.start(repair, true)).toBeNull();
    fixture.drain();
    return fixture;
  }

  it('continues a running scrub, and remembers its end across the next crash', () => {
    const fixture = startPausedScrub('majority');
    fixture.start();
    fixture.advanceTime(1000);
    expect(readFirstBytes(fixture, 7)).toEqual([7, 7]);
    corruptRegion(fixture, 1, 5);
    fixture.start();
    expect(fixture.mirror.scrub.status()?.state).toBe('done');
    expect(readFirstBytes(fixture, 5)).toEqual([5, 99]);
  });

  it('does not continue a scrub that the operator has stopped', () => {
    const fixture = startPausedScrub('majority');
    fixture.mirror.scrub.stop();
    fixture.drain();
    fixture.start();
    expect(fixture.mirror.scrub.status()?.state).toBe('stopped');
  });

  it('does not continue a repair from one leg', () => {
    const fixture = startPausedScrub({ fromLeg: 0 });
    fixture.start();
    expect(fixture.mirror.scrub.status()?.state).toBe('stopped');
  });
});
