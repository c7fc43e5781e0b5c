// Bugs, planted into the client one at a time, to see that the model of model.ts catches each: a
// checker that never complains looks like a program without bugs.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { DmIoMemory } from '../../../core/dm-io/memory.ts';
import type { IoRegion } from '../../../core/dm-io/region.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { change } from '../../sim/mutants/inject.ts';

type EndedBio = Parameters<DmIoClient['bioEnded']>[0];

interface Plant {
  readonly plant: () => void;
  /** What the model says about it. */
  readonly complaint: RegExp;
}

/** At the start of each request. */
const submitting = (bug: (request: DmIoRequest) => void) => (): void =>
  change<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
    bug(request);
    return call();
  });

/** After it was handed to the client. */
const submitted = (bug: (request: DmIoRequest) => void) => (): void =>
  change<DmIoClient, [DmIoRequest]>(DmIoClient.prototype, 'submit', (_, call, [request]) => {
    call();
    bug(request);
  });

/** Before the client hears of an end. */
const ending = (bug: (bio: EndedBio, request: DmIoRequest) => void) => (): void =>
  change<DmIoClient, [EndedBio]>(DmIoClient.prototype, 'bioEnded', (_, call, [bio]) => {
    bug(bio, bio.request as DmIoRequest);
    return call();
  });

type FillArgs = Parameters<DmIoMemory['fill']>;

export const PLANTS: Readonly<Record<string, Plant>> = {
  'smears a bit onto the next region': {
    plant: ending((bio, request) => {
      if (bio.error !== 0) request.errorBits.set((bio.tag + 1) % 64);
    }),
    complaint: /bits \d+, expected \d+ \(R6\)/,
  },
  'loses region 63': {
    plant: ending((bio) => {
      if (bio.tag === 63) bio.error = 0;
    }),
    complaint: /region 63 errno 0, expected/,
  },
  'forgets the errno': {
    plant: ending((bio) => {
      if (bio.error !== 0) bio.error = 99;
    }),
    complaint: /errno 99, expected/,
  },
  'tells the owner twice': {
    plant: submitting((request) => {
      const owner = request.owner;
      request.owner = {
        dmIoDone(ended): void {
          request.owner = owner;
          owner.dmIoDone(ended);
          owner.dmIoDone(ended);
        },
      };
    }),
    complaint: /told 2 times/,
  },
  'tells the owner before the last bio': {
    plant: submitted((request) => {
      if (request.references > 2 && !request.flushing) request.references -= 1;
    }),
    complaint: /told before .* had ended/,
  },
  'tells the owner inside the call': {
    plant: submitted((request) => {
      if (request.references > 0 || !request.inFlight) return;
      request.complete();
      request.complete = () => Reflect.deleteProperty(request, 'complete');
    }),
    complaint: /told from inside the call/,
  },
  'leaves a failed read as it is': {
    plant: () =>
      change<DmIoClient, [EndedBio]>(DmIoClient.prototype, 'bioEnded', (_, call, [bio]) => {
        const vec = bio.vecs[0];
        if (bio.op !== REQ_OP.READ || bio.error === 0 || vec === undefined) return call();
        const { page, offset, length } = vec;
        const left = page.slice(offset, offset + length);
        call();
        page.set(left, offset);
        return undefined;
      }),
    complaint: /memory of .* differs/,
  },
  'scribbles on memory that is written': {
    plant: ending((bio) => {
      const vec = bio.vecs[0];
      if (bio.op === REQ_OP.WRITE && vec !== undefined) vec.page[vec.offset] = 0xaa;
    }),
    complaint: /differs/,
  },
  'drops the last region': {
    plant: submitting((request) => {
      const last = request.regions[request.regionCount - 1];
      if (last !== undefined && request.regionCount > 3) last.count = 0;
    }),
    complaint: /region \d+ (?:ends at|errno)/,
  },
  'does not rewind between regions': {
    plant: submitting(({ regions, regionCount }) => {
      const [first, second] = regions;
      if (regionCount < 2 || first === undefined || second === undefined) return;
      if (first.count > second.count && second.memorySector === 0) second.memorySector = 1;
    }),
    complaint: /disk\d+ differs at sector/,
  },
  'writes one sector further': {
    plant: submitting(({ op, regions, regionCount }) => {
      const region = regions[0];
      if (op === REQ_OP.WRITE && regionCount > 0 && region !== undefined) region.sector += 8;
    }),
    complaint: /region 0 (?:goes on at|errno)|bits/,
  },
  'forgets PREFLUSH': {
    plant: submitting((request) => {
      request.flags &= ~REQ_FLAG.PREFLUSH;
    }),
    complaint: /got 0 flushes|errno 0/,
  },
  'sends data before the flush has ended': {
    plant: () =>
      change<
        { dispatchRegion: (request: DmIoRequest, region: IoRegion) => boolean },
        [DmIoRequest, IoRegion]
      >(DmIoClient.prototype, 'dispatchFlush', (client, call, [request, region]) => {
        const sent = call();
        if (sent === false || request.op === REQ_OP.FLUSH) return sent;
        client.dispatchRegion(request, region);
        region.count = 0;
        return true;
      }),
    complaint: /data sent before the last flush/,
  },
  'writes to a region whose flush has failed': {
    plant: () =>
      change<DmIoClient, [DmIoRequest]>(
        DmIoClient.prototype,
        'dispatchRegion',
        (_, call, [{ errorBits, dispatchDone, dispatchIndex }]) => {
          if (dispatchDone === 0 && errorBits.test(dispatchIndex)) errorBits.clear();
          return call();
        },
      ),
    complaint: /region \d+ ends at|bits/,
  },
  'forgets FUA': {
    plant: submitting((request) => {
      request.flags &= ~REQ_FLAG.FUA;
    }),
    complaint: /a bio with flags/,
  },
  'cuts into single sectors': {
    plant: () =>
      change<DmIoMemory, FillArgs>(
        DmIoMemory.prototype,
        'fill',
        (_, call, [bio, most, segments, block]) =>
          call(bio, block === 1 ? 1 : most, segments, block),
      ),
    complaint: /would do \(R20\)/,
  },
  'goes over the segments of a device': {
    plant: () =>
      change<DmIoMemory, FillArgs>(DmIoMemory.prototype, 'fill', (_, call, [bio, most, , block]) =>
        call(bio, most, 256, block),
      ),
    complaint: /over maxSegments/,
  },
};
