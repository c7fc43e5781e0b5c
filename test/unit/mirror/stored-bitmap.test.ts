// Counts the I/O that the write-intent bitmap (stored at the end of each leg) costs
// and saves: metadata writes per client write, and the data that a resync has to copy.
// `MirrorFixture` runs a real mirror on in-memory legs and logs every bio in `submitted`.
//
// `write` takes a region number and returns the errno.
import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { addLeg, ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { makeUuid } from './superblock-builders.ts';
import { FixtureLeg, MirrorFixture, REGION_SECTORS } from './mirror-fixture.ts';

/** Returns the number of logged writes to the metadata of leg 0. */
const countMetadataWrites = ({ submitted }: MirrorFixture): number =>
  submitted.filter(({ leg, op, area }) => leg === 0 && op === REQ_OP.WRITE && area !== 'data')
    .length;

/** Returns true if the two legs have identical data areas. */
function areEqual(fixture: MirrorFixture, first: FixtureLeg, second: FixtureLeg): boolean {
  const [a, b] = [first, second].map((leg) =>
    Buffer.from(fixture.readImage(leg, fixture.dataSectors)),
  );
  return a !== undefined && b !== undefined && a.equals(b);
}

describe('metadata writes', () => {
  it('number less than 1% of 10,000 random client writes, including those that clear bits', () => {
    const fixture = new MirrorFixture(1000);
    const prng = new Prng(1);
    fixture.submitted = [];
    for (let i = 1; i <= 10_000; i += 1) {
      expect(fixture.write(prng.below(fixture.regions))).toBe(0);
      if (i % 500 === 0) fixture.advanceTime(1000);
    }
    expect(countMetadataWrites(fixture)).toBeGreaterThan(0);
    expect(countMetadataWrites(fixture)).toBeLessThan(100);
  });

  it('are limited to the two superblock copies, every 10 seconds, while one region is rewritten', () => {
    const fixture = new MirrorFixture(1000);
    for (let i = 0; i < 10; i += 1) fixture.write(7);
    fixture.submitted = [];
    for (let i = 0; i < 100; i += 1) {
      fixture.write(7);
      fixture.advanceTime(500);
    }
    expect(countMetadataWrites(fixture)).toBe(2 * 5);
  });
});

describe('regions that were never written', () => {
  const WRITTEN = [0, 40, 99];

  /**
   * Writes three of 100 regions, adds a third leg that is full of garbage, and asserts that the
   * resync makes that leg identical to leg 0. `zeroed` says whether the mirror was created on legs
   * known to contain only zeros. In the returned fixture, `submitted` holds only the bios since the
   * addition.
   */
  function addForeignLeg(zeroed: boolean): MirrorFixture {
    const fixture = new MirrorFixture(100, { zeroed });
    for (const region of WRITTEN) fixture.write(region, 5);
    const foreignLeg = new FixtureLeg(fixture, 2);
    foreignLeg.overwrite(new Uint8Array(foreignLeg.sectors * 512).fill(0xee));
    fixture.submitted = [];
    const errnos: number[] = [];
    addLeg(
      fixture.mirror,
      {
        name: 'leg2',
        device: foreignLeg,
        writeMostly: false,
        replaces: null,
        uuid: makeUuid(7),
      },
      (errno) => errnos.push(errno),
    );
    fixture.drain();
    expect(errnos).toEqual([0]);
    expect(fixture.states()).toBe('in-sync in-sync in-sync');
    expect(areEqual(fixture, at(fixture.legs, 0), foreignLeg)).toBe(true);
    return fixture;
  }

  /**
   * Returns the number of logged data sectors that were read from legs 0 and 1, the resync sources.
   */
  const countSectorsRead = (fixture: MirrorFixture): number =>
    fixture.countDataSectors(0, REQ_OP.READ) + fixture.countDataSectors(1, REQ_OP.READ);

  it('are resynced with WRITE_ZEROES instead of being read, if the mirror was created zeroed', () => {
    const fixture = addForeignLeg(true);
    expect(countSectorsRead(fixture)).toBe(WRITTEN.length * REGION_SECTORS);
    expect(fixture.countDataSectors(2, REQ_OP.WRITE)).toBe(WRITTEN.length * REGION_SECTORS);
    expect(fixture.countDataSectors(2, REQ_OP.WRITE_ZEROES)).toBe(
      (100 - WRITTEN.length) * REGION_SECTORS,
    );
  });

  it('are read if the mirror was not created zeroed', () => {
    expect(countSectorsRead(addForeignLeg(false))).toBe(100 * REGION_SECTORS);
  });
});

// Snapshots are meant to build on this behavior (core/mirror/format.md, "Room for snapshots").
it('marks regions written after a leg left as out of sync, but not earlier ones, even across a crash', () => {
  const fixture = new MirrorFixture(4000, { legs: 3 });
  for (const region of [1, 2000]) fixture.write(region);
  fixture.advanceTime(20_000);
  ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 2));
  fixture.drain();
  for (const region of [7, 900, 3999]) fixture.write(region);
  fixture.advanceTime(20_000);
  // This region is still dirty at the crash, which `start` without `stop` simulates.
  fixture.write(2500);

  const { outOfSync } = at(fixture.start([0, 1]).legs, 2);
  const outOfSyncRegions = [1, 7, 900, 2000, 2500, 3999].filter((region) => outOfSync.test(region));
  expect(outOfSyncRegions).toEqual([7, 900, 2500, 3999]);
});
