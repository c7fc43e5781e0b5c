// Two legs, one of them rotten: which of them is right?
import { sumsOf } from '../../../core/mirror/format/layout.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION } from './native-fixture.ts';

const CLEANED_MS = 12_000;

function world(): NativeWorld {
  const made = new NativeWorld(300, { sums: true });
  for (const region of [5, 6, 7]) made.write(region, region);
  made.pass(CLEANED_MS);
  return made;
}

function rot(made: NativeWorld, leg: number, region: number, fill = 99): void {
  at(made.legs, leg).overwriteAt(region * REGION, new Uint8Array(4096).fill(fill));
  made.settle();
}

/** All sums of a leg are other than they were. */
function rotSums(made: NativeWorld, leg: number, fill: number): void {
  const device = at(made.legs, leg);
  const area = sumsOf(device.sectors, { dataSectors: made.dataSectors, regionSectors: REGION });
  if (area === null) throw new Error('no sums');
  device.overwriteAt(area.firstSector, new Uint8Array(area.sectors * 512).fill(fill));
  made.settle();
}

function scrub(made: NativeWorld, repair: ScrubRepair = 'none') {
  expect(made.set.scrub.begin(repair, true)).toBeNull();
  made.settle();
  made.pass(1000);
  const status = made.set.scrub.status();
  expect(status?.state).toBe('done');
  return (status?.mismatches ?? []).map(({ sector, right = null, repaired }) => {
    return { region: sector / REGION, right, repaired };
  });
}

const shown = (made: NativeWorld, region: number): number[] =>
  made.legs.map((leg) => at(made.image(leg, made.dataSectors), region * REGION * 512));

describe('a scrub of two legs with checksums', () => {
  it.each([0, 1])('repairs leg %d from the other', (leg) => {
    const made = world();
    rot(made, leg, 6);
    expect(scrub(made, 'majority')).toEqual([{ region: 6, right: 1 - leg, repaired: true }]);
    expect(shown(made, 6)).toEqual([6, 6]);
    made.pass(CLEANED_MS);
    rot(made, 1 - leg, 6);
    expect(scrub(made, 'majority')).toEqual([{ region: 6, right: leg, repaired: true }]);
  });

  it.each([0, 1])('does so where the sums of leg %d are rotten, too', (leg) => {
    const made = world();
    rot(made, 0, 6);
    rotSums(made, leg, 77);
    expect(scrub(made, 'majority')).toEqual([{ region: 6, right: 1, repaired: true }]);
    expect(shown(made, 6)).toEqual([6, 6]);
  });

  it('repairs nothing where no sum is known, or both legs are wrong', () => {
    const made = world();
    rot(made, 0, 6, 1);
    rot(made, 1, 6, 2);
    rot(made, 0, 9, 3);
    for (const leg of [0, 1]) rotSums(made, leg, 0);
    expect(scrub(made, 'majority')).toEqual([
      { region: 6, right: null, repaired: false },
      { region: 9, right: null, repaired: false },
    ]);
    expect(shown(made, 6)).toEqual([1, 2]);
  });

  it('knows it at once for what has just been written', () => {
    const made = world();
    made.write(6, 8);
    rot(made, 0, 6, 6);
    expect(scrub(made)).toEqual([{ region: 6, right: 1, repaired: false }]);
  });

  it('learns the sums of what legs agree on, and has them after a restart', () => {
    const made = world();
    for (const leg of [0, 1]) rotSums(made, leg, 0);
    expect(scrub(made)).toEqual([]);
    made.pass(CLEANED_MS);
    made.start();
    rot(made, 1, 7);
    expect(scrub(made)).toEqual([{ region: 7, right: 0, repaired: false }]);
  });

  it('forgets the sum of what an operator has decided otherwise', () => {
    const made = world();
    rot(made, 0, 6, 50);
    expect(scrub(made, { fromLeg: 0 })).toEqual([{ region: 6, right: 1, repaired: true }]);
    expect(shown(made, 6)).toEqual([50, 50]);
    expect(scrub(made)).toEqual([]);
    rot(made, 1, 6);
    expect(scrub(made)).toEqual([{ region: 6, right: 0, repaired: false }]);
  });
});
