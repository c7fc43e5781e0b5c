// Tests `selectReadLeg`, which chooses the leg of a mirror that serves a read. Under every read
// policy, a write-mostly leg is read only if no other leg can serve the request.
import type { BlockDevice } from '../../../core/block/device.ts';
import { selectReadLeg, RoundRobinCursor } from '../../../core/mirror/legs/read-policy.ts';
import { Leg, MAX_LEGS } from '../../../core/mirror/legs/leg.ts';
import type { ReadPolicy } from '../../../core/mirror/settings.ts';
import { at } from '../../sim/util/at.ts';
import { editable } from '../../support/editable.ts';

const DEVICE = {} as BlockDevice;
const POLICIES: readonly ReadPolicy[] = [
  { kind: 'least-pending' },
  { kind: 'round-robin' },
  { kind: 'prefer', leg: 0 },
];

/**
 * Returns one in-sync leg per argument, named leg0, leg1, and so on. True makes the leg
 * write-mostly. The slots (the legs' permanent numbers) are in reverse order, to expose code that
 * confuses a leg's slot with its position in the array.
 */
function createLegs(...writeMostly: readonly boolean[]): Leg[] {
  return writeMostly.map((flag, i) => {
    const slot = writeMostly.length - 1 - i;
    const options = { name: `leg${i}`, device: DEVICE, writeMostly: flag };
    return new Leg({ ...options, state: 'in-sync' }, slot, 8);
  });
}

/**
 * Returns the name of the leg selected to read regions 2 to 3, or "none". The `tried` legs have
 * already been used for this read.
 */
function choose(legs: readonly Leg[], policy: ReadPolicy, tried: readonly Leg[] = []): string {
  const triedFlags = new Uint8Array(MAX_LEGS);
  for (const leg of tried) triedFlags[leg.slot] = 1;
  return selectReadLeg(legs, policy, new RoundRobinCursor(), 2, 3, triedFlags)?.name ?? 'none';
}

describe.each(POLICIES)('the read policy $kind', (policy) => {
  it('avoids a write-mostly leg even if the other leg is very busy', () => {
    const legs = createLegs(true, false);
    Object.assign(at(legs, 1).latency, { pendingReads: 1000 });
    expect(choose(legs, policy)).toBe('leg1');
  });

  it('uses a write-mostly leg if the other leg is out of sync, already tried or failed', () => {
    const outOfSyncLegs = createLegs(true, false);
    editable(at(outOfSyncLegs, 1).outOfSync).setRange(3, 3);
    expect(choose(outOfSyncLegs, policy)).toBe('leg0');
    const legs = createLegs(true, false);
    expect(choose(legs, policy, [at(legs, 1)])).toBe('leg0');
    at(legs, 1).transition('fail');
    expect(choose(legs, policy)).toBe('leg0');
  });

  it('selects no leg if all legs were already tried', () => {
    const legs = createLegs(true, false, false);
    expect(choose(legs, policy, legs)).toBe('none');
  });
});

it('reads from another host only while the local leg is slow', () => {
  const device = { remote: {} } as BlockDevice;
  const remote = new Leg({ name: 'remote', device, state: 'in-sync' }, 1, 8);
  const local = at(createLegs(false), 0);
  Object.assign(local.latency, { pendingReads: 1000 });
  expect(choose([remote, local], { kind: 'least-pending' })).toBe('leg0');
  local.latency.markSlow();
  expect(choose([remote, local], { kind: 'least-pending' })).toBe('remote');
});
