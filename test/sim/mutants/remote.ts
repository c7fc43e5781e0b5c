// Bugs in core/remote: what a lost connection, a late reply or a restarted server may do to a leg.
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import type { RemoteLink } from '../../../core/remote/link.ts';
import { RemoteRequest } from '../../../core/remote/request.ts';
import { ContentFingerprints } from '../../../core/remote/fingerprints.ts';
import { genRemoteOptions } from '../harness/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';

const remoteMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed)));
const swapMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed, 'swaps')));
const renewalMutant = mutantFactory((seed) => runSwarm(genRemoteOptions(seed, 'renewals')));

/** What the bugs reach into. */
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
  swapMutant('believe a server whatever it holds', 724, () =>
    patchMethod(ContentFingerprints.prototype, 'matches', () => true),
  ),
  remoteMutant(
    'a server must show what was never flushed, and not what was durable at once',
    3,
    () =>
      patchMethod<ContentFingerprints, [RemoteRequest, number, boolean]>(
        ContentFingerprints.prototype,
        'onWriteCompleted',
        (_, call, [request, count, isDurable]) => call(request, count, !isDurable),
      ),
  ),
  remoteMutant('send again before the lost connection is fenced', 6, () =>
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
  remoteMutant('forget that a server may have lost what it acknowledged', 42, () =>
    patchMethod(RemoteDevice.prototype, 'hasUnflushedWrites', () => false),
  ),
  remoteMutant('a flush covers what was answered after it was sent', 580, () => {
    // What is read on a new connection finds the server out that lost what was taken for flushed.
    patchMethod(ContentFingerprints.prototype, 'matches', () => true);
    patchMethod<RemoteDeviceInternals, [RemoteLink, RemoteRequest]>(
      RemoteDevice.prototype,
      'onRequestCompleted',
      (device, call, [, request]) => {
        if (request.type === COMMAND.FLUSH) request.coveredWrites = device.ackedWrites;
        return call();
      },
    );
  }),
  swapMutant('use a new connection before an elder one has flushed', 189, () => {
    // As above.
    patchMethod(ContentFingerprints.prototype, 'matches', () => true);
    patchMethod(RemoteDevice.prototype, 'hasEstablishedLink', () => false);
  }),
  renewalMutant('give connections up for new ones while requests are under way', 168, () =>
    patchMethod<RemoteDeviceInternals>(RemoteDevice.prototype, 'tryReconnect', (device) => {
      if (!device.isFailed) device.abortAll('a planted bug');
      return true;
    }),
  ),
  remoteMutant('never give up a request without an answer', 7, () =>
    patchMethod(RemoteDevice.prototype, 'abort', () => undefined),
  ),
  remoteMutant('a request without an answer is done', 5, () =>
    patchMethod<RemoteDeviceInternals, [RemoteRequest]>(
      RemoteDevice.prototype,
      'failUnanswered',
      (device, _, [request]) => device.completeRequest(request, 0),
    ),
  ),
  remoteMutant('forget FUA where the server has none', 1, () =>
    patchMethod<RemoteRequest>(RemoteRequest.prototype, 'prepare', (request, call) => {
      call();
      request.needsFlush = false;
    }),
  ),
];
