// Bugs in what keeps two hosts apart: the hold, and the rule of one writer.
import { Commits } from '../../../core/mirror/superblock/update-queue.ts';
import { LegSuperblocks } from '../../../core/mirror/superblock/leg-store.ts';
import { Hold } from '../../../core/mirror/legs/fencing.ts';
import { LegServer } from '../net/leg-server.ts';
import { change, plantedFor, type Mutant } from './inject.ts';
import { runTwoHosts } from '../scenarios/two-hosts.ts';

const planted = plantedFor(runTwoHosts);

export const TWO_HOST_MUTANTS: readonly Mutant[] = [
  planted('go on alone without asking', 2, () =>
    change(Commits.prototype, 'hold', () => undefined),
  ),
  planted('let waiters go at the end of an attempt during a hold', 13, () =>
    change<{ version: number }, [number, unknown, number]>(
      Commits.prototype,
      'recorded',
      ({ version }, call, [, record]) => call(version, record, 0),
    ),
  ),
  planted('do not wait for a leg that has been filled', 106, () =>
    change<{ set: { hold?: Hold } }>(
      Hold.prototype,
      'noteMember',
      ({ set }, call) => set.hold ?? call(),
    ),
  ),
  planted('tell the members first that a leg is back', 45, () =>
    change<unknown, [unknown, unknown, () => void]>(
      LegSuperblocks.prototype,
      'tellFirst',
      (_, __, [, , goOn]) => goOn(),
    ),
  ),
  planted('the server does not hang up on the older writer', 1, () =>
    change(LegServer.prototype, 'hangUp', () => undefined),
  ),
  planted('the server lets the older writer in again', 1, () =>
    change(LegServer.prototype, 'refuses', () => false),
  ),
  planted("the server does not wait for the older writer's requests", 1, () =>
    change<unknown, [() => void]>(LegServer.prototype, 'whenIdle', (_, __, [done]) => done()),
  ),
];
