// Tests the NBD protocol fuzzer itself. A mutant is a deliberate bug that is injected into the NBD
// server or client by replacing a method at run time. The fuzzer must detect every mutant, because
// a clean fuzzing run proves little if the fuzzer misses known bugs.
import { Session } from '../../core/export/session.ts';
import { ReplyQueue } from '../../core/export/reply-queue.ts';
import { ExportRequest } from '../../core/export/request.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { RangeLock } from '../../core/block/range-lock.ts';
import { ClientHandshake } from '../../core/nbd/client-handshake.ts';
import { ReplyFramer } from '../../core/nbd/client-replies.ts';
import { ReadCoverage } from '../../core/nbd/coverage.ts';
import { ServerHandshake } from '../../core/nbd/handshake.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { RequestFramer } from '../../core/nbd/transmission.ts';
import { Deadlines } from '../../core/remote/deadlines.ts';
import { RemoteDevice } from '../../core/remote/device.ts';
import { RemoteLink } from '../../core/remote/link.ts';
import { assertMutantIntact, patchMethod, restorePatches } from '../sim/mutants/inject.ts';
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
  serverMutant('memory of a refused request is kept', 31, () =>
    patchMethod(Session.prototype, 'releaseSlot', (_, call, [request]) =>
      (request as { error: number }).error === ERRNO.EIO ? undefined : call(),
    ),
  ),
  serverMutant('the payload of a refused WRITE is not skipped', 1, () =>
    patchMethod(Session.prototype, 'isSkipping', () => false),
  ),
  serverMutant('the payload of BLOCK_STATUS is taken for the next request', 7, () =>
    patchMethod<RequestFramer>(RequestFramer.prototype, 'payloadBytes', (self, call) =>
      self.header.type === COMMAND.WRITE ? call() : 0,
    ),
  ),
  serverMutant('an error is answered twice', 1, () =>
    patchMethod<ReplyQueue>(ReplyQueue.prototype, 'pushError', (_, call) => {
      call();
      return call();
    }),
  ),
  serverMutant('a failed READ is answered without a chunk', 1, () =>
    patchMethod<{ pushSimple: (request: unknown) => void }>(
      ReplyQueue.prototype,
      'pushError',
      (self, _, [request]) => self.pushSimple(request),
    ),
  ),
  serverMutant('TLS keeps what was said in the clear', 20, () =>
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
  serverMutant('the data of an unknown option is skipped but for a byte', 7, () =>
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
  serverMutant('who vanishes stays connected', 1, () =>
    patchMethod(Session.prototype, 'abandon', () => undefined),
  ),
  serverMutant('who waits for its share is forgotten', 2, () =>
    patchMethod(Session.prototype, 'unblock', () => undefined),
  ),
  serverMutant('one client that breaks the rules ends the export', 1, () =>
    patchMethod<Session>(Session.prototype, 'fail', (self, call) => {
      const { target } = self;
      if (!target.isShuttingDown) void target.beginShutdown();
      return call();
    }),
  ),
  serverMutant('a failed write keeps its claim', 31, () =>
    patchMethod<{ error: number; rangeLock: { isEnqueued: boolean } }>(
      ExportRequest.prototype,
      'finish',
      (self, call) => {
        if (self.error !== 0) self.rangeLock.isEnqueued = false;
        return call();
      },
    ),
  ),
  serverMutant('a claim of many sectors is never given back', 11, () =>
    patchMethod<RangeLock>(RangeLock.prototype, 'release', (_, call, [claim]) => {
      const { start, end: target } = claim as { start: number; end: number };
      return target - start > 100 ? undefined : call();
    }),
  ),
  serverMutant('zeroing always has to be fast', 3, () =>
    patchMethod(ExportRequest.prototype, 'isFastZero', () => true),
  ),
  serverMutant('DISC forgets what is in flight', 3, () =>
    patchMethod<Session>(Session.prototype, 'endInput', (self) => self.abandon()),
  ),
  clientMutant('any cookie of a slot will do', 28, () =>
    patchMethod<LinkInternals>(RemoteLink.prototype, 'onReply', (self, call) => {
      const slot = self.framer.cookieLow;
      if (slot < self.generations.length) self.framer.cookieHigh = self.generations[slot] ?? 0;
      return call();
    }),
  ),
  clientMutant('data may come twice', 59, () =>
    patchMethod<ReadCoverage>(ReadCoverage.prototype, 'add', (_, call) => call() === true || true),
  ),
  clientMutant('a READ may be answered with less', 17, () =>
    patchMethod(ReadCoverage.prototype, 'isComplete', () => true),
  ),
  clientMutant('data is put one byte too far', 1, () =>
    patchMethod<LinkInternals>(RemoteLink.prototype, 'locateReadBuffer', (self, call) => {
      call();
      if (self.dataOffset > 0) self.pageOffset += 1;
    }),
  ),
  clientMutant('a bio ends while its memory is being sent', 1, () =>
    patchMethod<RemoteLink>(RemoteLink.prototype, 'completeRequest', (_, call, args) => {
      const [, request] = args as [number, { isSent: boolean }];
      request.isSent = true;
      return call();
    }),
  ),
  clientMutant('a lost link keeps its requests', 1, () =>
    patchMethod(RemoteLink.prototype, 'reclaimRequest', () => null),
  ),
  clientMutant('the text of an error is taken for a reply', 5, () =>
    patchMethod<{ skipLeft: number }>(ReplyFramer.prototype, 'endReply', (self, call) => {
      self.skipLeft = 0;
      return call();
    }),
  ),
  clientMutant('a size beyond 2^53 is believed', 4, () =>
    patchMethod<ClientHandshake>(ClientHandshake.prototype, 'fail', (_, call, [reason]) =>
      String(reason).includes('2^53') ? undefined : call(),
    ),
  ),
  clientMutant('an answer of any length is buffered', 188, () =>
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
  clientMutant('time does not pass', 2, () =>
    patchMethod(Deadlines.prototype, 'arm', () => undefined),
  ),
  clientMutant('what waited is forgotten when the device dies', 2, () =>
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
 * `firstSeed`, and then counts up from 1.
 *
 * @throws Error if the mutant is broken (see `assertMutantIntact`).
 */
export function findKillingSeed(
  { target, bug, inject }: FuzzMutant,
  firstSeed = 1,
): Detection | null {
  for (let seed = firstSeed, tried = 0; tried <= MAX_SEEDS_PER_MUTANT; tried += 1, seed = tried) {
    inject();
    try {
      const failure = runFuzzSeed(target, seed, new FuzzStats());
      assertMutantIntact(bug, failure);
      if (failure !== null) return { seed, message: failure.message };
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
  console.log('| end | planted bug | found by seed | as |\n|---|---|---|---|');
  for (const mutant of FUZZ_MUTANTS.filter(({ target }) => targets.includes(target))) {
    const detection = findKillingSeed(mutant);
    if (detection === null) survived += 1;
    const [seed, message] =
      detection === null ? ['SURVIVED', '-'] : [detection.seed, detection.message];
    console.log(`| ${mutant.target} | ${mutant.bug} | ${seed} | ${message} |`);
  }
  return survived;
}
