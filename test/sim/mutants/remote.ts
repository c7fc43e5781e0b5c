// Bugs in core/remote: what a lost connection, a late reply or a restarted server may do to a leg.
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import type { RemoteLink } from '../../../core/remote/link.ts';
import { RemoteRequest } from '../../../core/remote/request.ts';
import { KnownContent } from '../../../core/remote/fingerprints.ts';
import { drawRemoteOptions } from '../harness/options.ts';
import { change, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';

const planted = plantedFor((seed) => runSeed(drawRemoteOptions(seed)));
const plantedForSwaps = plantedFor((seed) => runSeed(drawRemoteOptions(seed, 'swaps')));
const plantedForRenewals = plantedFor((seed) => runSeed(drawRemoteOptions(seed, 'renewals')));

/** What the bugs reach into. */
interface Insides {
  readonly acknowledged: number;
  readonly isDead: boolean;
  readonly queue: { push(request: RemoteRequest): void };
  readonly options: { readonly host: { fence(link: RemoteLink): void } };
  end(request: RemoteRequest, errno: number): void;
  endAll(why: string): void;
  pump(): void;
}

export const REMOTE_MUTANTS: readonly Mutant[] = [
  plantedForSwaps('believe a server whatever it holds', 724, () =>
    change(KnownContent.prototype, 'matches', () => true),
  ),
  planted('a server must show what was never flushed, and not what was durable at once', 3, () =>
    change<KnownContent, [RemoteRequest, number, boolean]>(
      KnownContent.prototype,
      'ended',
      (_, call, [request, count, isDurable]) => call(request, count, !isDurable),
    ),
  ),
  planted('send again before the lost connection is fenced', 6, () =>
    change<Insides, [RemoteLink]>(
      RemoteDevice.prototype,
      'linkReleased',
      (device, call, [link]) => {
        if (device.isDead) {
          call();
          return;
        }
        for (let one = link.takeBack(); one !== null; one = link.takeBack()) device.queue.push(one);
        device.options.host.fence(link);
        device.pump();
      },
    ),
  ),
  planted('forget that a server may have lost what it acknowledged', 42, () =>
    change(RemoteDevice.prototype, 'isCached', () => false),
  ),
  planted('a flush covers what was answered after it was sent', 580, () => {
    // What is read on a new connection finds the server out that lost what was taken for flushed.
    change(KnownContent.prototype, 'matches', () => true);
    change<Insides, [RemoteLink, RemoteRequest]>(
      RemoteDevice.prototype,
      'requestEnded',
      (device, call, [, request]) => {
        if (request.type === COMMAND.FLUSH) request.mark = device.acknowledged;
        return call();
      },
    );
  }),
  plantedForSwaps('use a new connection before an elder one has flushed', 189, () => {
    // As above.
    change(KnownContent.prototype, 'matches', () => true);
    change(RemoteDevice.prototype, 'hasElder', () => false);
  }),
  plantedForRenewals('give connections up for new ones while requests are under way', 168, () =>
    change<Insides>(RemoteDevice.prototype, 'renew', (device) => {
      if (!device.isDead) device.endAll('a planted bug');
      return true;
    }),
  ),
  planted('never give up a request without an answer', 7, () =>
    change(RemoteDevice.prototype, 'giveUp', () => undefined),
  ),
  planted('a request without an answer is done', 5, () =>
    change<Insides, [RemoteRequest]>(
      RemoteDevice.prototype,
      'endUnanswered',
      (device, _, [request]) => device.end(request, 0),
    ),
  ),
  planted('forget FUA where the server has none', 1, () =>
    change<RemoteRequest>(RemoteRequest.prototype, 'prepare', (request, call) => {
      call();
      request.needsFlush = false;
    }),
  ),
];
