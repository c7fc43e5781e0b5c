// Who alone can read some region, when one leg is to go, and when a whole table is to change.
import { BadBlocks } from '../../../core/mirror/legs/bad-blocks.ts';
import { holdsLastCopy, findDroppedLastCopy } from '../../../core/mirror/legs/last-copy.ts';
import { Leg, type LegState } from '../../../core/mirror/legs/leg.ts';

/** Of four regions; `lacks`: those the leg cannot read. */
function createLeg(name: string, state: LegState, ...outOfSyncRegions: readonly number[]): Leg {
  const created = new Leg(0, name, 0, null, state, 4);
  for (const region of outOfSyncRegions) created.outOfSync.setRange(region, region);
  return created;
}

// prettier-ignore
it.each<[string, readonly Leg[], readonly string[], readonly string[]]>([
  ['all can read all', [createLeg('a', 'in-sync'), createLeg('b', 'in-sync')], [], []],
  ['one cannot', [createLeg('a', 'in-sync', 2), createLeg('b', 'in-sync')], ['b'], ['b']],
  ['nobody can', [createLeg('a', 'in-sync', 2), createLeg('b', 'in-sync', 2)], [], []],
  ['two can: either may go, not both', [createLeg('a', 'in-sync', 2), createLeg('b', 'in-sync'), createLeg('c', 'in-sync')], [], ['b']],
  ['one can that is being filled', [createLeg('a', 'in-sync', 2), createLeg('b', 'resyncing', 1, 3)], ['a', 'b'], ['b']],
  ['one could that is out', [createLeg('a', 'in-sync', 2), createLeg('b', 'failed')], ['a'], []],
])('%s', (_, legs, lastCopies, droppedIfOnlyA) => {
  const set = { legs, badBlocks: new BadBlocks() };
  expect(legs.filter((candidate) => holdsLastCopy(set, candidate)).map(({ name }) => name)).toEqual(lastCopies);
  expect(findDroppedLastCopy(set, ['a'])?.name).toBe(droppedIfOnlyA[0]);
  expect(findDroppedLastCopy(set, ['other'])).toBeNull();
});
