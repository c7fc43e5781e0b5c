import { removeLeg } from '../../../core/mirror/legs/membership.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import { Commits } from '../../../core/mirror/superblock/update-queue.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { drawLegOptions } from '../harness/options.ts';
import { change, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';

const planted = plantedFor((seed) => runSeed(drawLegOptions(seed)));

/** A change of the set runs with the leg's state as it was before it joined. */
function changeOnJoin(spoil: (leg: Leg) => void): void {
  change<MirrorSet>(MirrorSet.prototype, 'legsChanged', (set, call) => {
    for (const leg of set.legs) if (isJoining(leg)) spoil(leg);
    return call();
  });
}

function isJoining(leg: Leg): boolean {
  return leg.state === 'resyncing';
}

/** Bugs in what manage/commands.ts does. */
export const LEG_MUTANTS: readonly Mutant[] = [
  planted('re-add forgets what the leg lacks', 1, () =>
    changeOnJoin((leg) => leg.outOfSync.clearAll()),
  ),
  planted('a leg that was added is a member at once', 1, () =>
    changeOnJoin((leg) => {
      leg.state = 'in-sync';
    }),
  ),
  planted('a copy that began before a re-add vouches for the leg', 2, () =>
    change(Resync.prototype, 'spoilAll', () => undefined),
  ),
  planted('replace drops the old leg before the new one is in sync', 1, () =>
    change<MirrorSet>(MirrorSet.prototype, 'endReplacements', (set) => {
      const next = set.legs.find((leg) => isJoining(leg) && leg.replaces >= 0);
      const old = next === undefined ? null : set.replacedBy(next);
      if (old !== null && !old.isLeaving) removeLeg(set, old, () => undefined);
    }),
  ),
  planted('the leg that was replaced never leaves', 18, () =>
    change(MirrorSet.prototype, 'endReplacements', () => undefined),
  ),
  planted('a change of legs is answered before it is durable', 1, () =>
    change<Commits, [{ recorded(errno: number): void }]>(
      Commits.prototype,
      'wait',
      (_, call, [waiter]) =>
        // Requests and flushes have a set; who changes legs is a plain record.
        Object.hasOwn(waiter, 'set') ? call() : waiter.recorded(0),
    ),
  ),
  planted('a leg is called in sync before that is on record', 1, () =>
    change<MirrorSet, [Leg]>(MirrorSet.prototype, 'noteHealed', (_, call, [leg]) => {
      leg.admittedIn = 0;
      return call();
    }),
  ),
  planted('a leg is let go while requests are under way', 3, () =>
    change<Leg, [() => void]>(Leg.prototype, 'whenIdle', (leg, _, [idle]) => {
      Object.defineProperty(leg, 'inFlight', { value: 0 });
      idle();
    }),
  ),
];
