// What the native log costs, counted: how many writes touch it, and what a leg gets that comes back.
import { Prng } from '../../../core/base/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { addLeg, ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { makeUuid } from './superblock-builders.ts';
import { NativeLeg, NativeFixture, REGION_SECTORS } from './native-fixture.ts';

/** Bios that wrote metadata of leg 0. */
const countMetadataWrites = ({ submitted }: NativeFixture): number =>
  submitted.filter(({ leg, op, area }) => leg === 0 && op === REQ_OP.WRITE && area !== 'data')
    .length;

function areEqual(fixture: NativeFixture, first: NativeLeg, second: NativeLeg): boolean {
  const [a, b] = [first, second].map((leg) =>
    Buffer.from(fixture.readImage(leg, fixture.dataSectors)),
  );
  return a !== undefined && b !== undefined && a.equals(b);
}

describe('how many writes touch the log', () => {
  it('is less than 1 % of 10,000 random ones, with those of the cleaner', () => {
    const fixture = new NativeFixture(1000);
    const prng = new Prng(1);
    fixture.submitted = [];
    for (let i = 1; i <= 10_000; i += 1) {
      expect(fixture.write(prng.below(fixture.regions))).toBe(0);
      if (i % 500 === 0) fixture.advanceTime(1000);
    }
    expect(countMetadataWrites(fixture)).toBeGreaterThan(0);
    expect(countMetadataWrites(fixture)).toBeLessThan(100);
  });

  it('is a superblock every 10 s, in both copies, in the steady state of a lone writer', () => {
    const fixture = new NativeFixture(1000);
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

  function addForeignLeg(zeroed: boolean): NativeFixture {
    const fixture = new NativeFixture(100, { zeroed });
    for (const region of WRITTEN) fixture.write(region, 5);
    // What was marked ahead and not used is never-written again.
    fixture.advanceTime(20_000);
    const foreignLeg = new NativeLeg(fixture, 2);
    foreignLeg.overwrite(new Uint8Array(foreignLeg.sectors * 512).fill(0xee));
    fixture.submitted = [];
    const errnos: number[] = [];
    addLeg(
      fixture.mirror,
      {
        name: 'leg2',
        startSector: 0,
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

  const countSectorsRead = (fixture: NativeFixture): number =>
    fixture.countDataSectors(0, REQ_OP.READ) + fixture.countDataSectors(1, REQ_OP.READ);

  it('are asked for as zeros, and not read, in a set that was made of zeros', () => {
    const fixture = addForeignLeg(true);
    expect(countSectorsRead(fixture)).toBe(WRITTEN.length * REGION_SECTORS);
    expect(fixture.countDataSectors(2, REQ_OP.WRITE)).toBe(WRITTEN.length * REGION_SECTORS);
    expect(fixture.countDataSectors(2, REQ_OP.WRITE_ZEROES)).toBe(
      (100 - WRITTEN.length) * REGION_SECTORS,
    );
  });

  it('are read in any other set', () => {
    expect(countSectorsRead(addForeignLeg(false))).toBe(100 * REGION_SECTORS);
  });
});

// What moments will be made of (format.md, "Room for moments").
it('a slot whose leg is never there has the regions written since, also after a kill', () => {
  const fixture = new NativeFixture(4000, { legs: 3 });
  for (const region of [1, 2000]) fixture.write(region);
  fixture.advanceTime(20_000);
  ejectLegManually(fixture.mirror, at(fixture.mirror.legs, 2));
  fixture.drain();
  for (const region of [7, 900, 3999]) fixture.write(region);
  fixture.advanceTime(20_000);
  // Still dirty at the kill.
  fixture.write(2500);

  const { outOfSync } = at(fixture.start([0, 1]).legs, 2);
  const outOfSyncRegions = [1, 7, 900, 2000, 2500, 3999].filter((region) => outOfSync.test(region));
  expect(outOfSyncRegions).toEqual([7, 900, 2500, 3999]);
});
