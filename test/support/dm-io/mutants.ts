// Bugs ("mutants") that a test injects into dm-io one at a time, by patching its methods, to prove
// that the reference model in model.ts detects each of them. Without this test, a model that checks
// nothing would pass unnoticed.
//
// dm-io splits a request for up to 64 regions (sector ranges on devices) into bios, and reports one
// error bit per region. A bio's `tag` is the index of its region. An injector is a function that
// installs a bug.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { DmIoMemory } from '../../../core/dm-io/memory.ts';
import type { IoRegion } from '../../../core/dm-io/region.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { patchMethod } from '../../sim/mutants/inject.ts';

type CompletedBio = Parameters<DmIoClient['onBioCompleted']>[0];

interface DmIoMutant {
  /** Installs the bug, which stays until the test calls `restorePatches`. */
  readonly inject: () => void;
  /** Matches the error with which the model or the fake disk must report this bug. */
  readonly expectedError: RegExp;
}

/** Returns an injector that runs `bug` before each request is submitted. */
const beforeSubmit = (bug: (request: DmIoRequest) => void) => (): void =>
  patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
    bug(request);
    return call();
  });

/** Returns an injector that runs `bug` after each request has been submitted. */
const afterSubmit = (bug: (request: DmIoRequest) => void) => (): void =>
  patchMethod<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
    call();
    bug(request);
  });

/**
 * Returns an injector that runs `bug` before the dm-io client handles the completion of each bio.
 */
const beforeCompletion = (bug: (bio: CompletedBio, request: DmIoRequest) => void) => (): void =>
  patchMethod<DmIoClient, [CompletedBio]>(
    DmIoClient.prototype,
    'onBioCompleted',
    (_, call, [bio]) => {
      bug(bio, bio.request as DmIoRequest);
      return call();
    },
  );

type FillArgs = Parameters<DmIoMemory['fill']>;

/** The bugs, each under a description of what the patched dm-io does wrong. */
export const DM_IO_MUTANTS: Readonly<Record<string, DmIoMutant>> = {
  'also sets the error bit of the next region': {
    inject: beforeCompletion((bio, request) => {
      if (bio.error !== 0) request.errorBits.set((bio.tag + 1) % 64);
    }),
    expectedError: /bits \d+, expected \d+ \(R6\)/,
  },
  'loses the error of region 63': {
    inject: beforeCompletion((bio) => {
      if (bio.tag === 63) bio.error = 0;
    }),
    expectedError: /region 63 errno 0, expected/,
  },
  'reports the wrong errno': {
    inject: beforeCompletion((bio) => {
      if (bio.error !== 0) bio.error = 99;
    }),
    expectedError: /errno 99, expected/,
  },
  'completes a request twice': {
    inject: beforeSubmit((request) => {
      const owner = request.owner;
      request.owner = {
        dmIoDone(completed): void {
          request.owner = owner;
          owner.dmIoDone(completed);
          owner.dmIoDone(completed);
        },
      };
    }),
    expectedError: /completed 2 times/,
  },
  'completes a request before its last bio': {
    inject: afterSubmit((request) => {
      if (request.references > 2 && !request.isInPreflush) request.references -= 1;
    }),
    expectedError: /request completed before its bio/,
  },
  'completes a request inside the submitting call': {
    inject: afterSubmit((request) => {
      if (request.references > 0 || !request.inFlight) return;
      request.complete();
      request.complete = () => Reflect.deleteProperty(request, 'complete');
    }),
    expectedError: /completed inside the submitting call/,
  },
  'does not zero the buffer of a failed read': {
    inject: () =>
      patchMethod<DmIoClient, [CompletedBio]>(
        DmIoClient.prototype,
        'onBioCompleted',
        (_, call, [bio]) => {
          const vec = bio.vecs[0];
          if (bio.op !== REQ_OP.READ || bio.error === 0 || vec === undefined) return call();
          const { page, offset, length } = vec;
          const original = page.slice(offset, offset + length);
          call();
          page.set(original, offset);
          return undefined;
        },
      ),
    expectedError: /memory of .* differs/,
  },
  'modifies the buffer of a write': {
    inject: beforeCompletion((bio) => {
      const vec = bio.vecs[0];
      if (bio.op === REQ_OP.WRITE && vec !== undefined) vec.page[vec.offset] = 0xaa;
    }),
    expectedError: /differs/,
  },
  'drops the last region': {
    inject: beforeSubmit((request) => {
      const last = request.regions[request.regionCount - 1];
      if (last !== undefined && request.regionCount > 3) last.count = 0;
    }),
    expectedError: /region \d+ (?:ends at|errno)/,
  },
  'does not rewind the memory between regions': {
    inject: beforeSubmit(({ regions, regionCount }) => {
      const [first, second] = regions;
      if (regionCount < 2 || first === undefined || second === undefined) return;
      if (first.count > second.count && second.memorySector === 0) second.memorySector = 1;
    }),
    expectedError: /disk\d+ differs at sector/,
  },
  'writes at the wrong sector': {
    inject: beforeSubmit(({ op, regions, regionCount }) => {
      const region = regions[0];
      if (op === REQ_OP.WRITE && regionCount > 0 && region !== undefined) region.sector += 8;
    }),
    expectedError: /region 0 (?:continues at|errno)|bits/,
  },
  'drops PREFLUSH': {
    inject: beforeSubmit((request) => {
      request.flags &= ~REQ_FLAG.PREFLUSH;
    }),
    expectedError: /got 0 flushes|errno 0/,
  },
  'sends data before the flush has completed': {
    inject: () =>
      patchMethod<
        { dispatchRegion: (request: DmIoRequest, region: IoRegion) => boolean },
        [DmIoRequest, IoRegion]
      >(DmIoClient.prototype, 'dispatchFlush', (client, call, [request, region]) => {
        const sent = call();
        if (sent === false || request.op === REQ_OP.FLUSH) return sent;
        client.dispatchRegion(request, region);
        region.count = 0;
        return true;
      }),
    expectedError: /data sent before the last flush/,
  },
  'writes to a region whose flush has failed': {
    inject: () =>
      patchMethod<DmIoClient, [DmIoRequest]>(
        DmIoClient.prototype,
        'dispatchRegion',
        (_, call, [{ errorBits, dispatchedSectors, dispatchIndex }]) => {
          if (dispatchedSectors === 0 && errorBits.test(dispatchIndex)) errorBits.clear();
          return call();
        },
      ),
    expectedError: /region \d+ ends at|bits/,
  },
  'drops FUA': {
    inject: beforeSubmit((request) => {
      request.flags &= ~REQ_FLAG.FUA;
    }),
    expectedError: /a bio with flags/,
  },
  'splits requests into single sectors': {
    inject: () =>
      patchMethod<DmIoMemory, FillArgs>(
        DmIoMemory.prototype,
        'fill',
        (_, call, [bio, maxSectors, segments, block]) =>
          call(bio, block === 1 ? 1 : maxSectors, segments, block),
      ),
    expectedError: /would suffice \(R20\)/,
  },
  'exceeds the segment limit of a device': {
    inject: () =>
      patchMethod<DmIoMemory, FillArgs>(
        DmIoMemory.prototype,
        'fill',
        (_, call, [bio, maxSectors, , block]) => call(bio, maxSectors, 256, block),
      ),
    expectedError: /over maxSegments/,
  },
};
