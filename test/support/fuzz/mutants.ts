// Tests the NBD protocol fuzzer itself. A mutant is a deliberate bug that is injected into the NBD
// server or client by replacing a method at run time. The fuzzer must detect every mutant, because
// a clean fuzzing run proves little if the fuzzer misses known bugs. A mutant that no seed detects
// has "survived".
import { Session } from '../../../core/export/session.ts';
import { ReplyQueue } from '../../../core/export/reply-queue.ts';
import { ExportRequest } from '../../../core/export/request.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { RangeLock } from '../../../core/block/range-lock.ts';
import { ClientHandshake } from '../../../core/nbd/client-handshake.ts';
import { ReplyFramer } from '../../../core/nbd/client-replies.ts';
import { ReadCoverage } from '../../../core/nbd/coverage.ts';
import { ServerHandshake } from '../../../core/nbd/handshake.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { RequestFramer } from '../../../core/nbd/transmission.ts';
import { Deadlines } from '../../../core/remote/deadlines.ts';
import { RemoteDevice } from '../../../core/remote/device.ts';
import { RemoteLink } from '../../../core/remote/link.ts';
import { isInconclusive, patchMethod, restorePatches } from '../../sim/mutants/inject.ts';
import { runFuzzSeed, type FuzzTarget } from './targets.ts';
import { FuzzStats } from './finding.ts';

/** A bug in the server or the client. `bug` describes the bug, and `inject` applies the patch. */
export interface FuzzMutant {
  readonly target: FuzzTarget;
  readonly bug: string;
  /**
   * A seed that has detected the bug before. Other seeds do too; this one only saves the search.
   */
  readonly seed: number;
  readonly inject: () => void;
}

const serverMutant = (bug: string, seed: number, inject: () => void): FuzzMutant => {
  return { target: 'server', bug, seed, inject };
};
const clientMutant = (bug: string, seed: number, inject: () => void): FuzzMutant => {
  return { target: 'client', bug, seed, inject };
};

/** The private members of `RemoteLink` (one client connection) that the mutants use. */
interface LinkInternals {
  framer: { cookieHigh: number; cookieLow: number };
  generations: Uint32Array;
  pageOffset: number;
  dataOffset: number;
}

export const FUZZ_MUTANTS: readonly FuzzMutant[] = [
  serverMutant('leak the buffer of a request that failed with EIO', 31, () =>
    patchMethod(Session.prototype, 'releaseSlot', (_, call, [request]) =>
      (request as { error: number }).error === ERRNO.EIO ? undefined : call(),
    ),
  ),
  serverMutant('do not skip the payload of a rejected WRITE', 1, () =>
    patchMethod(Session.prototype, 'isSkipping', () => false),
  ),
  serverMutant('parse the payload of BLOCK_STATUS as the next request', 7, () =>
    patchMethod<RequestFramer>(RequestFramer.prototype, 'payloadBytes', (self, call) =>
      self.header.type === COMMAND.WRITE ? call() : 0,
    ),
  ),
  serverMutant('send an error reply twice', 1, () =>
    patchMethod<ReplyQueue>(ReplyQueue.prototype, 'pushError', (_, call) => {
      call();
      return call();
    }),
  ),
  serverMutant('send errors as simple replies instead of chunks', 1, () =>
    patchMethod<{ pushSimple: (request: unknown) => void }>(
      ReplyQueue.prototype,
      'pushError',
      (self, _, [request]) => self.pushSimple(request),
    ),
  ),
  serverMutant('keep the options that were negotiated before TLS', 20, () =>
    patchMethod<{ negotiatedOptions: unknown }>(
      ServerHandshake.prototype,
      'onTlsEstablished',
      (self, call) => {
        const { negotiatedOptions } = self;
        call();
        self.negotiatedOptions = negotiatedOptions;
      },
    ),
  ),
  serverMutant('skip one byte too few of an unknown option', 7, () =>
    patchMethod<{ expectedBytes: number }>(
      ServerHandshake.prototype,
      'skip',
      (self, call, args) => {
        const [lengthBytes] = args as [number];
        call();
        self.expectedBytes = lengthBytes > 20 ? lengthBytes - 1 : lengthBytes;
      },
    ),
  ),
  serverMutant('keep the session of a client that has vanished', 1, () =>
    patchMethod(Session.prototype, 'abandon', () => undefined),
  ),
  serverMutant('never resume a session that waits for its share of memory', 2, () =>
    patchMethod(Session.prototype, 'unblock', () => undefined),
  ),
  serverMutant('shut down the export when one client violates the protocol', 1, () =>
    patchMethod<Session>(Session.prototype, 'fail', (self, call) => {
      const { target } = self;
      if (!target.isShuttingDown) void target.beginShutdown();
      return call();
    }),
  ),
  serverMutant('keep the range lock of a failed write', 31, () =>
    patchMethod<{ error: number; rangeLock: { isEnqueued: boolean } }>(
      ExportRequest.prototype,
      'finish',
      (self, call) => {
        if (self.error !== 0) self.rangeLock.isEnqueued = false;
        return call();
      },
    ),
  ),
  serverMutant('never release a range lock of more than 100 sectors', 11, () =>
    patchMethod<RangeLock>(RangeLock.prototype, 'release', (_, call, [request]) => {
      const { start, end } = request as { start: number; end: number };
      return end - start > 100 ? undefined : call();
    }),
  ),
  serverMutant('treat every WRITE_ZEROES as FAST_ZERO', 3, () =>
    patchMethod(ExportRequest.prototype, 'isFastZero', () => true),
  ),
  serverMutant('drop in-flight requests on DISC', 3, () =>
    patchMethod<Session>(Session.prototype, 'endInput', (self) => self.abandon()),
  ),
  clientMutant('accept an outdated cookie for a request slot', 4, () =>
    patchMethod<LinkInternals>(RemoteLink.prototype, 'onReply', (self, call) => {
      const slot = self.framer.cookieLow;
      if (slot < self.generations.length) self.framer.cookieHigh = self.generations[slot] ?? 0;
      return call();
    }),
  ),
  clientMutant('accept overlapping READ chunks', 33, () =>
    patchMethod<ReadCoverage>(ReadCoverage.prototype, 'add', (_, call) => call() === true || true),
  ),
  clientMutant('accept an incomplete READ reply', 17, () =>
    patchMethod(ReadCoverage.prototype, 'isComplete', () => true),
  ),
  clientMutant('store READ data one byte too far into the buffer', 1, () =>
    patchMethod<LinkInternals>(RemoteLink.prototype, 'locateReadBuffer', (self, call) => {
      call();
      if (self.dataOffset > 0) self.pageOffset += 1;
    }),
  ),
  clientMutant('complete a bio while its buffer is still being sent', 3, () =>
    patchMethod<RemoteLink>(RemoteLink.prototype, 'completeRequest', (_, call, args) => {
      const [, request] = args as [number, { isSent: boolean }];
      request.isSent = true;
      return call();
    }),
  ),
  clientMutant('never reclaim the requests of a lost connection', 1, () =>
    patchMethod(RemoteLink.prototype, 'reclaimRequest', () => null),
  ),
  clientMutant('parse the text of an error as the next reply', 18, () =>
    patchMethod<{ skipLeft: number }>(ReplyFramer.prototype, 'endReply', (self, call) => {
      self.skipLeft = 0;
      return call();
    }),
  ),
  clientMutant('accept an export size of 2^53 bytes or more', 4, () =>
    patchMethod<ClientHandshake>(ClientHandshake.prototype, 'fail', (_, call, [reason]) =>
      String(reason).includes('2^53') ? undefined : call(),
    ),
  ),
  clientMutant('buffer an option reply of any length', 111, () =>
    patchMethod<{ replyBytes: number; expectedBytes: number }>(
      ClientHandshake.prototype,
      'fail',
      (self, call, [reason]) => {
        const length = /^option reply is too long \((\d+)/.exec(String(reason))?.[1];
        if (length === undefined) return call();
        self.replyBytes = Number(length);
        self.expectedBytes = Number(length);
        return undefined;
      },
    ),
  ),
  clientMutant('never time out a request', 2, () =>
    patchMethod(Deadlines.prototype, 'arm', () => undefined),
  ),
  clientMutant('drop queued requests when the device fails', 2, () =>
    patchMethod<{ queue: { shift: () => unknown } }>(
      RemoteDevice.prototype,
      'failDevice',
      (self, call) => {
        const { queue } = self;
        if (!(self as unknown as RemoteDevice).isFailed) while (queue.shift() !== undefined);
        return call();
      },
    ),
  ),
];

/** The seed that detected a mutant, and the fuzzer's failure message. */
export interface Detection {
  readonly seed: number;
  readonly message: string;
}

/** Number of seeds to try before a mutant counts as having survived. */
const MAX_SEEDS_PER_MUTANT = 600;

/**
 * Returns the first seed that fails with the mutant injected, or null if the mutant survives. Tries
 * `firstSeed`, and then counts up from 1. A `TypeError` or an `InjectionError` does not count as a
 * failure, because it indicates that the mutant itself did not work.
 */
export function findKillingSeed({ target, inject }: FuzzMutant, firstSeed = 1): Detection | null {
  for (let seed = firstSeed, tried = 0; tried <= MAX_SEEDS_PER_MUTANT; tried += 1, seed = tried) {
    inject();
    try {
      const failure = runFuzzSeed(target, seed, new FuzzStats());
      if (failure !== null && !isInconclusive(failure)) return { seed, message: failure.message };
    } finally {
      restorePatches();
    }
  }
  return null;
}

/**
 * Prints a Markdown table of the seed that detects each mutant. Returns the number of survivors.
 */
export function runFuzzMutants(targets: readonly FuzzTarget[]): number {
  let survived = 0;
  console.log('| target | injected bug | seed | failure |\n|---|---|---|---|');
  for (const mutant of FUZZ_MUTANTS.filter(({ target }) => targets.includes(target))) {
    const detection = findKillingSeed(mutant);
    if (detection === null) survived += 1;
    const [seed, message] =
      detection === null ? ['SURVIVED', '-'] : [detection.seed, detection.message];
    console.log(`| ${mutant.target} | ${mutant.bug} | ${seed} | ${message} |`);
  }
  return survived;
}
