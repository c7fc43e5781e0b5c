// Mutants (injected bugs, see inject.ts) for the two mechanisms that prevent a split brain between
// two hosts.
//
// A writer is one activation of the mirror on one host, and its epoch is a number that increases
// each time a host takes over the mirror. The peer is the other host. The mechanisms are:
//
// 1. If a host loses a leg, and the peer could start the mirror from that leg, the host suspends
//    I/O until the operator confirms that the peer is fenced.
// 2. The server that exports a leg accepts only the writer with the newest epoch, and neither
//    its clone nor a plain client. The last five mutants patch the simulator's model of that server.
import { SuperblockUpdateQueue } from '../../../core/mirror/superblock/update-queue.ts';
import { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { PeerLossGate } from '../../../core/mirror/legs/fencing.ts';
import { LegTransitions } from '../../../core/mirror/legs/transitions.ts';
import { LegServer } from '../net/leg-server.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runOutdating, runTwoHosts, runUnmarkedShutdown } from '../scenarios/two-hosts.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { StandingReport } from '../../../core/handover/outdating.ts';

const twoHostMutant = mutantFactory(runTwoHosts);
const outdatingMutant = mutantFactory(runOutdating);
const shutdownMutant = mutantFactory(runUnmarkedShutdown);

export const TWO_HOST_MUTANTS: readonly Mutant[] = [
  outdatingMutant('start from an outdated leg', 15, () =>
    patchMethod(LegServer.prototype, 'isOutdated', () => false),
  ),
  outdatingMutant('lose the outdated mark in a power cut', 143, () =>
    patchMethod<LegServer>(LegServer.prototype, 'dropCache', (server, call) => {
      server.mark = null;
      call();
    }),
  ),
  outdatingMutant('mark a leg for a mirror that does not own it', 28, () =>
    patchMethod<LegServer, [StandingReport]>(
      LegServer.prototype,
      'recordStanding',
      ({ owner }, call, [report]) => call({ ...report, writer: owner ?? report.writer }),
    ),
  ),
  outdatingMutant('let a delayed report delete a newer mark', 15, () =>
    patchMethod<LegServer, [StandingReport]>(
      LegServer.prototype,
      'recordStanding',
      (_, call, [report]) =>
        report.standing === 'active' ? call({ ...report, generation: Infinity }) : call(),
    ),
  ),
  outdatingMutant('rely on a mark from before the leg returned', 349, () =>
    patchMethod<unknown, [Leg]>(PeerLossGate.prototype, 'onLegOutdated', (_, call, [leg]) =>
      call(leg, leg.transitionCount),
    ),
  ),
  shutdownMutant('continue without a departing leg that has not stored its demotion', 592, () =>
    patchMethod<unknown, [Leg]>(LegTransitions.prototype, 'beginDeparture', (_, call, [leg]) => {
      leg.metadata.ruleOutStartAlone();
      call();
    }),
  ),
  shutdownMutant('let a leg depart without a demotion', 100, () =>
    patchMethod<unknown, [Leg]>(LegTransitions.prototype, 'beginDeparture', (_, __, [leg]) =>
      leg.metadata.ruleOutStartAlone(),
    ),
  ),
  twoHostMutant('continue without the peer instead of suspending I/O', 7, () =>
    patchMethod(SuperblockUpdateQueue.prototype, 'suspend', () => undefined),
  ),
  twoHostMutant(
    'release waiting requests when a superblock update ends during a suspension',
    16,
    () =>
      patchMethod<{ version: number }, [number, unknown, number]>(
        SuperblockUpdateQueue.prototype,
        'onCommitDone',
        ({ version }, call, [, update]) => call(version, update, 0),
      ),
  ),
  twoHostMutant('do not suspend I/O for the loss of a leg that was resynced', 3, () =>
    patchMethod<{ mirror: { peerLossGate?: PeerLossGate } }>(
      PeerLossGate.prototype,
      'onLegInSync',
      ({ mirror }, call) => mirror.peerLossGate ?? call(),
    ),
  ),
  twoHostMutant('record a returning leg on the in-sync legs first', 266, () =>
    patchMethod(LegSuperblockStore.prototype, 'writeReturningLegsFirst', () => []),
  ),
  twoHostMutant('keep the connections of the previous writer open', 2, () =>
    patchMethod(LegServer.prototype, 'closeConnections', () => undefined),
  ),
  twoHostMutant('accept new connections from the previous writer', 3, () =>
    patchMethod(LegServer.prototype, 'isStaleWriter', () => false),
  ),
  twoHostMutant('do not wait for the requests of the previous writer', 1, () =>
    patchMethod<unknown, [() => void]>(LegServer.prototype, 'whenIdle', (_, __, [done]) => done()),
  ),
  twoHostMutant('let a clone replace an owner that is still connected', 3, () =>
    patchMethod(LegServer.prototype, 'isOwnerAlive', () => false),
  ),
  twoHostMutant('let plain clients write to an owned export', 3, () =>
    patchMethod(LegServer.prototype, 'isReserved', () => false),
  ),
];
