// Which leg answers: write-mostly legs only where no other is good, whatever the policy.
import type { BlockDevice } from '../../../core/block/device.ts';
import { selectReadLeg, RoundRobinCursor } from '../../../core/mirror/io/read-policy.ts';
import { Leg, MAX_LEGS } from '../../../core/mirror/legs/leg.ts';
import type { ReadPolicy } from '../../../core/mirror/options.ts';
import { at } from '../../sim/util/at.ts';

const DEVICE = {} as BlockDevice;
const POLICIES: readonly ReadPolicy[] = [
  { kind: 'least-pending' },
  { kind: 'round-robin' },
  { kind: 'prefer', leg: 0 },
];

/** Numbers run backwards: a leg is not where its own says. */
function createLegs(...writeMostly: readonly boolean[]): Leg[] {
  return writeMostly.map((flag, i) => {
    const slot = writeMostly.length - 1 - i;
    return new Leg(slot, `leg${i}`, 0, DEVICE, 'in-sync', 8, flag);
  });
}

function choose(legs: readonly Leg[], policy: ReadPolicy, tried: readonly Leg[] = []): string {
  const triedFlags = new Uint8Array(MAX_LEGS);
  for (const leg of tried) triedFlags[leg.slot] = 1;
  return selectReadLeg(legs, policy, new RoundRobinCursor(), 2, 3, triedFlags)?.name ?? 'none';
}

describe.each(POLICIES)('by the policy $kind', (policy) => {
  it('a write-mostly leg is not read while another is good, however busy', () => {
    const legs = createLegs(true, false);
    at(legs, 1).pendingReads = 1000;
    expect(choose(legs, policy)).toBe('leg1');
  });

  it('it is read where the others lack the region, were tried, or are out', () => {
    const outOfSyncLegs = createLegs(true, false);
    at(outOfSyncLegs, 1).outOfSync.setRange(3, 3);
    expect(choose(outOfSyncLegs, policy)).toBe('leg0');
    const legs = createLegs(true, false);
    expect(choose(legs, policy, [at(legs, 1)])).toBe('leg0');
    at(legs, 1).state = 'failed';
    expect(choose(legs, policy)).toBe('leg0');
  });

  it('none is chosen twice for one piece', () => {
    const legs = createLegs(true, false, false);
    expect(choose(legs, policy, legs)).toBe('none');
  });
});
