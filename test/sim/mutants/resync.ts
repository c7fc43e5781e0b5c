/*
 * Mutants (injected bugs, see inject.ts) for resync and scrub.
 *
 * A region is inconsistent if the in-sync legs may differ there, for example after a crash. A
 * comparing resync repairs such a region by reading all legs and writing only the blocks that
 * differ. A scrub compares all legs, and can repair a mismatch by a majority vote among them. A leg
 * whose data was merely copied from another leg must not vote.
 */

import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import type { RangeLockRequest } from '../../../core/block/range-lock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { RepairWriter } from '../../../core/mirror/background/repair.ts';
import { ResyncFlusher } from '../../../core/mirror/resync/flusher.ts';
import { LegComparison } from '../../../core/mirror/background/compare.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { ResyncThrottle } from '../../../core/mirror/background/throttle.ts';
import { Scrub } from '../../../core/mirror/scrub/scrub.ts';
import { RegionScrubber } from '../../../core/mirror/scrub/scrub-region.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { genOptions, genThinOptions, type SimOptions } from '../harness/options.ts';
import { InjectionError, patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { runScrub } from '../scenarios/scrub.ts';
import { runSlowResync } from '../scenarios/slow-resync.ts';
import { editable } from '../../support/editable.ts';
import { runDoubleCrash } from '../scenarios/double-crash.ts';

/**
 * Returns options with frequent kills and power cuts and no disk faults, so that a daemon often
 * crashes while it is still resyncing after the previous crash.
 */
function genCrashOptions(seed: number): SimOptions {
  const calm = { atlas: 'calm', faultEvery: 0, drainEvery: 0, powerCutPercent: 50 } as const;
  return { ...genOptions(seed), ...calm, crashEvery: 15, actions: 600 };
}

/**
 * Defines a mutant whose scenario has frequent crashes and usually starts a scrub between one crash
 * and the next.
 */
const scrubCrashMutant = mutantFactory((seed) =>
  runSwarm({ ...genCrashOptions(seed), crashEvery: 25, scrubEvery: 10, actions: 500 }),
);
const thinMutant = mutantFactory((seed) => runSwarm(genThinOptions(seed)));
const scrubMutant = mutantFactory(runScrub);
/**
 * Defines a mutant whose scenario resyncs to a slow disk (odd seeds) or repeatedly interrupts a
 * resync with crashes (even seeds).
 */
const slowResyncMutant = mutantFactory(runSlowResync);

/** The members of `RegionScrubber`, mostly private, that the mutants use. */
interface ScrubberInternals {
  readonly mirror: MirrorDevice;
  readonly region: number;
  readonly lockRequest: RangeLockRequest;
  readonly mismatches: readonly { readonly groups: number[][] }[];
  onRangeGranted(): void;
}

/** Bugs in copying, comparing and scrubbing regions. */
export const RESYNC_MUTANTS: readonly Mutant[] = [
  defineMutant('skip the last block of each chunk in a comparing resync', 39, () =>
    patchMethod<{ mirror: MirrorDevice }, [Leg, Uint8Array, number]>(
      RepairWriter.prototype,
      'addDifferences',
      ({ mirror }, call, [leg, found, sectors]) => call(leg, found, sectors - mirror.blockSectors),
    ),
  ),
  defineMutant('write nothing in a comparing resync', 3, () =>
    patchMethod(RepairWriter.prototype, 'addDifferences', () => undefined),
  ),
  mutantFactory(runDoubleCrash)('repair without FUA in a comparing resync', 1, () =>
    patchMethod<{ request: DmIoRequest }>(
      RepairWriter.prototype,
      'submitBatch',
      ({ request }, call) => {
        request.flags = REQ_FLAG.NONE;
        return call();
      },
    ),
  ),
  mutantFactory(runDoubleCrash)(
    'serve data that a previous daemon resynced before flushing it',
    126,
    () =>
      patchMethod<{ mirror: MirrorDevice; isInitialFlushDone: boolean }>(
        Resync.prototype,
        'ensureInitialFlush',
        (resync) => {
          resync.isInitialFlushDone = true;
          resync.mirror.clearInconsistentIfSingleLeg();
          return true;
        },
      ),
  ),
  scrubMutant('treat differing legs as identical in a scrub', 1, () =>
    patchMethod(LegComparison.prototype, 'areEqual', () => true),
  ),
  defineMutant('allow writes during a copy, so that the copy overwrites newer data', 2, () =>
    patchMethod<{ mirror: MirrorDevice; io: { lockRequest: RangeLockRequest } }>(
      RegionCopy.prototype,
      'copyChunk',
      ({ mirror, io: { lockRequest } }, call) => {
        if (lockRequest.isEnqueued && lockRequest.end - lockRequest.start > 1) {
          mirror.rangeLock.release(lockRequest);
          lockRequest.end = lockRequest.start + 1;
          lockRequest.exclusive = false;
          if (!mirror.rangeLock.acquire(lockRequest))
            throw new InjectionError('the mutant could not reacquire its range lock');
        }
        return call();
      },
    ),
  ),
  thinMutant(
    'zero a run of regions that a client wrote while the copy waited for its lock',
    10,
    () =>
      patchMethod<{ isBusy: boolean; lastRegion: number }, [number]>(
        RegionCopy.prototype,
        'findLastUnwritten',
        (copy, call, [max]) => (copy.isBusy ? copy.lastRegion : call(max)),
      ),
  ),
  defineMutant('throttle the resync forever', 4, () =>
    patchMethod(ResyncThrottle.prototype, 'reserve', () => 1000),
  ),
  slowResyncMutant('do not pause a resync for a client flush', 1, () =>
    patchMethod(ResyncFlusher.prototype, 'mustWait', () => false),
  ),
  slowResyncMutant('never flush the progress of a resync', 2, () =>
    patchMethod(ResyncFlusher.prototype, 'flushIfDue', () => false),
  ),
  defineMutant('do not prioritize the inconsistent regions for which reads are waiting', 196, () =>
    patchMethod(Resync.prototype, 'findDemandedRegion', () => -1),
  ),
  scrubMutant('scrub without the range lock', 1, () =>
    patchMethod<ScrubberInternals, [boolean]>(
      RegionScrubber.prototype,
      'acquire',
      (scrub, _, [exclusive]) => {
        const { mirror, region, lockRequest } = scrub;
        lockRequest.start = region * mirror.regionSectors;
        lockRequest.end = lockRequest.start + mirror.getRegionSectors(region);
        lockRequest.exclusive = exclusive;
        scrub.onRangeGranted();
      },
    ),
  ),
  scrubCrashMutant('scrub an inconsistent region without resyncing it first', 1, () => {
    // Both methods start by testing whether the region is inconsistent. Falsify only that test, and
    // in both methods, because the scrub would otherwise repeat its reads forever.
    for (const method of ['onRangeGranted', 'onLegsRead']) {
      patchMethod<ScrubberInternals>(RegionScrubber.prototype, method, ({ mirror }, call) => {
        const inconsistent = editable(mirror.regionStates.inconsistent);
        inconsistent.test = (): boolean => {
          Reflect.deleteProperty(inconsistent, 'test');
          return false;
        };
        return call();
      });
    }
  }),
  scrubMutant('repair from the minority in a scrub', 1, () =>
    patchMethod<ScrubberInternals>(
      RegionScrubber.prototype,
      'planRepairs',
      ({ mismatches }, call) => {
        for (const { groups } of mismatches) {
          groups.reverse();
          if (groups.length === 2) padToMajority(groups);
        }
        return call();
      },
    ),
  ),
  scrubMutant('let a leg that was copied from another leg vote in a scrub', 5, () =>
    patchMethod<{ mirror: MirrorDevice }>(Scrub.prototype, 'voters', ({ mirror }) =>
      mirror.legs.map(({ slot }) => slot),
    ),
  ),
  scrubMutant('repair in a scrub although no repair was requested', 2, () =>
    patchMethod<Scrub, [unknown, boolean]>(Scrub.prototype, 'start', (_, call, [, fromStart]) =>
      call({ fromLeg: 0 }, fromStart),
    ),
  ),
  scrubMutant('report a scrub mismatch as one sector too short', 5, () =>
    patchMethod<Scrub, [{ sectors: number }, object]>(
      Scrub.prototype,
      'onMismatch',
      (_, call, [found, findings]) =>
        call({ ...found, sectors: Math.max(1, found.sectors - 1) }, findings),
    ),
  ),
  scrubMutant('do not repair unreadable sectors in a scrub', 2, () =>
    patchMethod(RegionScrubber.prototype, 'addRepairExtent', () => undefined),
  ),
];

/**
 * Each group lists the legs that hold the same data. Pads the first group, in place, with
 * duplicates of its first leg until that group has more entries than all others together.
 */
function padToMajority(groups: number[][]): void {
  const [first = []] = groups;
  while (first.length * 2 <= groups.flat().length) first.push(first[0] ?? 0);
}
