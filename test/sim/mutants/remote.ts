// Mutants (injected bugs, see inject.ts) for remote legs (core/remote), in the handling of lost
// connections, late replies and restarted NBD servers.
//
// A link is one connection to the server. To fence a lost link is to wait until the server can no
// longer execute the link's requests. Content fingerprints are samples of the leg's data, which are
// read back after a reconnect to verify that the server still has the same data. In the `swaps`
// scenario a server can return with different data, and in the `renewals` scenario working
// connections are periodically replaced.
import { PeerLossGate } from '../../../core/mirror/legs/fencing.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { ClientHandshake } from '../../../core/nbd/client-handshake.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { KnownServer } from '../../../core/remote/known-server.ts';
import type { RemoteLink } from '../../../core/remote/link.ts';
import { RemoteRequest } from '../../../core/remote/request.ts';
import { ContentFingerprints } from '../../../core/remote/fingerprints.ts';
import { genRelayOptions, genRemoteOptions } from '../harness/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import {
  runForgedClose,
  runLastLegOutage,
  runServerRestart,
} from '../scenarios/last-leg-outage.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { WriteVerifiers } from '../../../core/remote/write-verifiers.ts';
import { Deadlines } from '../../../core/remote/deadlines.ts';
import { SimServer } from '../net/server.ts';

const remoteMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed)));
const swapMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed, 'swaps')));
/** Returns a factory for mutants that only frequent flushes and failures of the servers reveal. */
const serverFaultMutant = (variant?: 'swaps') =>
  mutantFactory((seed) => {
    const options = genRemoteOptions(seed, variant);
    const remote = options.remote && { ...options.remote, faultEvery: 10 };
    const weights = { ...options.weights, flush: 4 };
    const calm = { faultEvery: 0, crashEvery: 0, stallEvery: 0 };
    return runSwarm({ ...options, ...calm, atlas: 'anchor', weights, remote });
  });
/** Also disables the content fingerprints, which notice these bugs only by chance, so that the data must show them. */
const relayMutant = (bug: string, killingSeed: number, inject: () => void): Mutant =>
  mutantFactory((seed) => runSwarm(genRelayOptions(seed)))(bug, killingSeed, () => {
    patchMethod(ContentFingerprints.prototype, 'matches', () => true);
    inject();
  });
const outageMutant = mutantFactory(runLastLegOutage);
const restartMutant = mutantFactory(runServerRestart);
const renewalMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed, 'renewals')));

/** The members of `RemoteDevice`, mostly private, that the mutants use. */
interface RemoteDeviceInternals {
  readonly ackedWrites: number;
  readonly isFailed: boolean;
  readonly queue: { push(request: RemoteRequest): void };
  readonly options: { readonly connector: { fence(link: RemoteLink): void } };
  completeRequest(request: RemoteRequest, errno: number): void;
  abortAll(reason: string): void;
  drainQueue(): void;
}

export const REMOTE_MUTANTS: readonly Mutant[] = [
  mutantFactory(runForgedClose)('take the close of a connection for a fence', 1, () =>
    patchMethod(KnownServer.prototype, 'findSession', () => undefined),
  ),
  relayMutant('accept any host as the peer', 55, () =>
    patchMethod<{ announceWriter(): void }>(ClientHandshake.prototype, 'onPeerCheck', (handshake) =>
      handshake.announceWriter(),
    ),
  ),
  relayMutant('accept any server ID', 3, () =>
    patchMethod(KnownServer.prototype, 'id', () => undefined),
  ),
  restartMutant('accept any write verifier', 1, () =>
    patchMethod(RemoteDevice.prototype, 'hasKeptWrites', () => true),
  ),
  restartMutant('ignore the write verifier', 3, () =>
    patchMethod(RemoteDevice.prototype, 'hasKeptWrites', () => false),
  ),
  restartMutant('keep the write verifier after a failed sync', 1, () =>
    patchMethod(WriteVerifiers.prototype, 'onStopped', (_, call, [started]) => call(started, true)),
  ),
  restartMutant('wait for TCP to end a silent connection', 6, () =>
    patchMethod(Deadlines.prototype, 'isReconnectDue', () => false),
  ),
  restartMutant('confirm a fence without closing the connection', 6, () =>
    patchMethod(SimServer.prototype, 'fence', () => true),
  ),
  outageMutant('give up on the last leg despite the peer-loss policy', 1, () =>
    patchMethod(PeerLossGate.prototype, 'mustWaitFor', () => false),
  ),
  outageMutant('forget the unflushed writes while waiting for the last leg', 4, () =>
    patchMethod<{ postponedFailure: string | null }>(
      RemoteDevice.prototype,
      'onConnected',
      (device, call) => {
        device.postponedFailure = null;
        call();
      },
    ),
  ),
  serverFaultMutant('swaps')('trust a server regardless of its content', 107, () =>
    patchMethod(ContentFingerprints.prototype, 'matches', () => true),
  ),
  remoteMutant(
    'treat unflushed writes as durable in the fingerprints, and durable writes as unflushed',
    47,
    () =>
      patchMethod<ContentFingerprints, [RemoteRequest, number, boolean]>(
        ContentFingerprints.prototype,
        'onWriteCompleted',
        (_, call, [request, count, isDurable]) => call(request, count, !isDurable),
      ),
  ),
  remoteMutant('resend requests before the lost connection is fenced', 12, () =>
    patchMethod<RemoteDeviceInternals, [RemoteLink]>(
      RemoteDevice.prototype,
      'onLinkReleased',
      (device, call, [link]) => {
        if (device.isFailed) {
          call();
          return;
        }
        for (let request = link.reclaimRequest(); request !== null; request = link.reclaimRequest())
          device.queue.push(request);
        device.options.connector.fence(link);
        device.drainQueue();
      },
    ),
  ),
  remoteMutant('ignore that a server may have lost unflushed writes', 3, () =>
    patchMethod(RemoteDevice.prototype, 'hasUnflushedWrites', () => false),
  ),
  serverFaultMutant()(
    'assume that a flush covers writes that were acknowledged after it was sent',
    172,
    () => {
      // Disable the comparison of content fingerprints too. Otherwise it would notice the lost data
      // after the reconnect, and mask this bug.
      patchMethod(ContentFingerprints.prototype, 'matches', () => true);
      patchMethod<RemoteDeviceInternals, [RemoteLink, RemoteRequest]>(
        RemoteDevice.prototype,
        'onRequestCompleted',
        (device, call, [, request]) => {
          if (request.type === COMMAND.FLUSH) request.coveredWrites = device.ackedWrites;
          return call();
        },
      );
    },
  ),
  swapMutant('use a new connection before an older one has flushed', 47, () => {
    // Also disable the comparison of content fingerprints, because it would mask this bug.
    patchMethod(ContentFingerprints.prototype, 'matches', () => true);
    patchMethod(RemoteDevice.prototype, 'hasEstablishedLink', () => false);
  }),
  renewalMutant('replace connections while requests are in flight', 168, () =>
    patchMethod<RemoteDeviceInternals>(RemoteDevice.prototype, 'tryReconnect', (device) => {
      if (!device.isFailed) device.abortAll('injected bug');
      return true;
    }),
  ),
  remoteMutant('never abort an unanswered request', 3, () =>
    patchMethod(RemoteDevice.prototype, 'abort', () => undefined),
  ),
  remoteMutant('treat an unanswered request as successful', 13, () =>
    patchMethod<RemoteDeviceInternals, [RemoteRequest]>(
      RemoteDevice.prototype,
      'failUnanswered',
      (device, _, [request]) => device.completeRequest(request, 0),
    ),
  ),
  remoteMutant('do not emulate FUA for a server without FUA support', 1, () =>
    patchMethod<RemoteRequest>(RemoteRequest.prototype, 'prepare', (request, call) => {
      call();
      request.needsFlush = false;
    }),
  ),
];
