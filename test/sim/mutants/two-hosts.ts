// Mutants (injected bugs, see inject.ts) for the two mechanisms that prevent a split brain between
// two hosts. Each entry gives the bug, a seed with which the simulator detects the bug, and the
// patch that injects it.
//
// First, a host that loses a leg from which the other host could start suspends I/O until the
// operator confirms that the other host is fenced. Second, the server of a leg accepts only the
// writer with the newest epoch. The last three mutants patch the simulator's model of that server.
import { SuperblockUpdateQueue } from '../../../core/mirror/superblock/update-queue.ts';
import { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { PeerLossGate } from '../../../core/mirror/legs/fencing.ts';
import { LegServer } from '../net/leg-server.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runTwoHosts } from '../scenarios/two-hosts.ts';

const twoHostMutant = mutantFactory(runTwoHosts);

export const TWO_HOST_MUTANTS: readonly Mutant[] = [
  twoHostMutant('go on alone without asking', 2, () =>
    patchMethod(SuperblockUpdateQueue.prototype, 'suspend', () => undefined),
  ),
  twoHostMutant('let waiters go at the end of an attempt during a hold', 13, () =>
    patchMethod<{ version: number }, [number, unknown, number]>(
      SuperblockUpdateQueue.prototype,
      'onCommitDone',
      ({ version }, call, [, update]) => call(version, update, 0),
    ),
  ),
  twoHostMutant('do not wait for a leg that has been filled', 106, () =>
    patchMethod<{ mirror: { peerLossGate?: PeerLossGate } }>(
      PeerLossGate.prototype,
      'onLegInSync',
      ({ mirror }, call) => mirror.peerLossGate ?? call(),
    ),
  ),
  twoHostMutant('tell the members first that a leg is back', 45, () =>
    patchMethod<unknown, [unknown, unknown, () => void]>(
      LegSuperblockStore.prototype,
      'writeReturningLegsFirst',
      (_, __, [, , proceed]) => proceed(),
    ),
  ),
  twoHostMutant('the server does not hang up on the older writer', 1, () =>
    patchMethod(LegServer.prototype, 'closeConnections', () => undefined),
  ),
  twoHostMutant('the server lets the older writer in again', 1, () =>
    patchMethod(LegServer.prototype, 'isStaleWriter', () => false),
  ),
  twoHostMutant("the server does not wait for the older writer's requests", 1, () =>
    patchMethod<unknown, [() => void]>(LegServer.prototype, 'whenIdle', (_, __, [done]) => done()),
  ),
];
