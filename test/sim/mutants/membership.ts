/*
 * Mutants (injected bugs, see inject.ts) for adding, re-adding, replacing and removing legs. In the
 * scenario, a simulated operator changes the legs while clients do I/O.
 */

import { LegTransitions } from '../../../core/mirror/legs/transitions.ts';
import { removeLeg } from '../../../core/mirror/legs/membership.ts';
import { Leg } from '../../../core/mirror/legs/leg.ts';
import {
  SuperblockUpdateQueue,
  type CommitWaiter,
} from '../../../core/mirror/superblock/update-queue.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { genLegChangeOptions } from '../harness/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { editable } from '../../support/editable.ts';
import { runReAddDuringCopy } from '../scenarios/resync-races.ts';

const legMutant = mutantFactory((seed) => runSwarm(genLegChangeOptions(seed)));

/**
 * Applies `corrupt` to every resyncing leg whenever the mirror's legs change, which includes the
 * moment at which a leg is added or re-added.
 */
function patchOnResyncStart(corrupt: (leg: Leg) => void): void {
  patchMethod<{ mirror: MirrorDevice }>(
    LegTransitions.prototype,
    'onLegsChanged',
    ({ mirror }, call) => {
      for (const leg of mirror.legs) if (isResyncing(leg)) corrupt(leg);
      return call();
    },
  );
}

function isResyncing(leg: Leg): boolean {
  return leg.state === 'resyncing';
}

/** Bugs in the commands that change a mirror's legs. */
export const LEG_MUTANTS: readonly Mutant[] = [
  legMutant('clear the out-of-sync bitmap of a re-added leg', 1, () =>
    patchOnResyncStart((leg) => editable(leg.outOfSync).clearAll()),
  ),
  legMutant('treat an added leg as in-sync immediately', 1, () =>
    patchOnResyncStart((leg) => {
      leg.transition('promote');
      leg.transition('commit-promotion');
    }),
  ),
  mutantFactory(runReAddDuringCopy)(
    'count a copy that began before a re-add as resyncing the leg',
    1,
    () => patchMethod(Resync.prototype, 'invalidateAllCopies', () => undefined),
  ),
  legMutant('remove the replaced leg before its replacement is in sync', 33, () =>
    patchMethod<{ mirror: MirrorDevice }>(
      LegTransitions.prototype,
      'finishReplacementsIfRunning',
      ({ mirror }) => {
        const replacement = mirror.legs.find((leg) => isResyncing(leg) && leg.replaces >= 0);
        const replaced = replacement === undefined ? null : mirror.findReplacedLeg(replacement);
        if (replaced !== null && !replaced.isRemoving) removeLeg(mirror, replaced, () => undefined);
      },
    ),
  ),
  legMutant('never remove the replaced leg', 33, () =>
    patchMethod(LegTransitions.prototype, 'finishReplacementsIfRunning', () => undefined),
  ),
  legMutant('acknowledge a leg change before it is durable', 1, () =>
    patchMethod<SuperblockUpdateQueue, [CommitWaiter]>(
      SuperblockUpdateQueue.prototype,
      'wait',
      (_, call, [waiter]) =>
        // Skip the wait only for the operator's commands. A waiter with a `mirror` field is an I/O
        // request.
        Object.hasOwn(waiter, 'mirror') ? call() : waiter.onCommitted(0),
    ),
  ),
  legMutant('report a leg as in-sync before that state is durable', 1, () =>
    patchMethod<{ mirror: MirrorDevice }, [Leg]>(
      LegTransitions.prototype,
      'markRecovered',
      (_, call, [leg]) => {
        if (leg.membership.phase === 'promoting') leg.transition('commit-promotion');
        return call();
      },
    ),
  ),
  legMutant('release a leg while its requests are in flight', 18, () =>
    patchMethod<Leg, [() => void]>(Leg.prototype, 'whenIdle', (leg, _, [idle]) => {
      Object.defineProperty(leg, 'inFlight', { value: 0 });
      idle();
    }),
  ),
];
