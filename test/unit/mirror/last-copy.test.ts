// Who alone can read some region, when one leg is to go, and when a whole table is to change.
import { Gaps } from '../../../core/mirror/legs/bad-blocks.ts';
import { isLastCopyOfSome, lastCopyBeside } from '../../../core/mirror/legs/last-copy.ts';
import { Leg, type LegState } from '../../../core/mirror/legs/leg.ts';

/** Of four regions; `lacks`: those the leg cannot read. */
function leg(name: string, state: LegState, ...lacks: readonly number[]): Leg {
  const made = new Leg(0, name, 0, null, state, 4);
  for (const region of lacks) made.outOfSync.setRange(region, region);
  return made;
}

// prettier-ignore
it.each<[string, readonly Leg[], readonly string[], readonly string[]]>([
  ['all can read all', [leg('a', 'in-sync'), leg('b', 'in-sync')], [], []],
  ['one cannot', [leg('a', 'in-sync', 2), leg('b', 'in-sync')], ['b'], ['b']],
  ['nobody can', [leg('a', 'in-sync', 2), leg('b', 'in-sync', 2)], [], []],
  ['two can: either may go, not both', [leg('a', 'in-sync', 2), leg('b', 'in-sync'), leg('c', 'in-sync')], [], ['b']],
  ['one can that is being filled', [leg('a', 'in-sync', 2), leg('b', 'resyncing', 1, 3)], ['a', 'b'], ['b']],
  ['one could that is out', [leg('a', 'in-sync', 2), leg('b', 'failed')], ['a'], []],
])('%s', (_, legs, last, besideA) => {
  const set = { legs, gapped: new Gaps() };
  expect(legs.filter((one) => isLastCopyOfSome(set, one)).map(({ name }) => name)).toEqual(last);
  expect(lastCopyBeside(set, ['a'])?.name).toBe(besideA[0]);
  expect(lastCopyBeside(set, ['other'])).toBeNull();
});
