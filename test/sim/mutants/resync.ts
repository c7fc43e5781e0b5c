import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import type { RangeClaim } from '../../../core/block/range-lock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { Repair } from '../../../core/mirror/scrub/repair.ts';
import { CopyFlush } from '../../../core/mirror/resync/flusher.ts';
import { LegComparison } from '../../../core/mirror/resync/compare.ts';
import { Resync } from '../../../core/mirror/resync/resync.ts';
import { RegionCopy } from '../../../core/mirror/resync/region-copy.ts';
import { ResyncThrottle } from '../../../core/mirror/resync/throttle.ts';
import { Scrub } from '../../../core/mirror/scrub/scrub.ts';
import { ScrubRegion } from '../../../core/mirror/scrub/scrub-region.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { drawOptions, type SimOptions } from '../harness/options.ts';
import { change, planted, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';
import { runScrubStory } from '../scenarios/scrub.ts';
import { runSlowCopy } from '../scenarios/slow-resync.ts';

/** Daemons that are killed, or lose their power, again and again, often while they settle what the last one left. */
function drawCrashes(seed: number): SimOptions {
  const calm = { atlas: 'calm', faultEvery: 0, restEvery: 0, powerCutPercent: 50 } as const;
  return { ...drawOptions(seed), ...calm, crashEvery: 15, actions: 600 };
}

const plantedForCrashes = plantedFor((seed) => runSeed(drawCrashes(seed)));
/** The same, with a scrub in nearly every life. */
const plantedForCrashesOfScrubs = plantedFor((seed) =>
  runSeed({ ...drawCrashes(seed), crashEvery: 25, scrubEvery: 10, actions: 500 }),
);
const plantedForScrubs = plantedFor(runScrubStory);
const plantedForSlowCopies = plantedFor(runSlowCopy);

interface ScrubInsides {
  readonly set: MirrorSet;
  readonly region: number;
  readonly claim: RangeClaim;
  readonly found: readonly { readonly groups: number[][] }[];
  rangeGranted(): void;
  readPiece(): void;
}

/** Bugs of copying, comparing and scrubbing. */
export const RECOVERY_MUTANTS: readonly Mutant[] = [
  planted('settle by comparing, but skip the last block of each piece', 11, () =>
    change<{ set: MirrorSet }, [Leg, Uint8Array, number]>(
      Repair.prototype,
      'addDifferences',
      ({ set }, call, [leg, found, sectors]) => call(leg, found, sectors - set.blockSectors),
    ),
  ),
  planted('settle by comparing, but write nothing', 11, () =>
    change(Repair.prototype, 'addDifferences', () => undefined),
  ),
  planted('settle by comparing, and mend without FUA', 285, () =>
    change<{ request: DmIoRequest }>(Repair.prototype, 'send', ({ request }, call) => {
      request.flags = REQ_FLAG.NONE;
      return call();
    }),
  ),
  plantedForCrashes('tell of what an earlier run has settled before it is flushed', 428, () =>
    change<{ set: MirrorSet; isKept: boolean }>(Resync.prototype, 'keep', (resync) => {
      resync.isKept = true;
      resync.set.forgetLoneDoubt();
      return true;
    }),
  ),
  plantedForScrubs('scrub takes legs for equal that are not', 1, () =>
    change(LegComparison.prototype, 'areEqual', () => true),
  ),
  planted('copy over a newer write: the claim of a copy lets writes in', 2, () =>
    change<{ set: MirrorSet; claim: RangeClaim }>(
      RegionCopy.prototype,
      'readPiece',
      ({ set, claim }, call) => {
        if (claim.held && claim.end - claim.start > 1) {
          set.lock.release(claim);
          claim.end = claim.start + 1;
          claim.exclusive = false;
          if (!set.lock.acquire(claim)) throw new Error('the plant does not fit here');
        }
        return call();
      },
    ),
  ),
  planted('stop at the floor: the pace never lets another region go', 4, () =>
    change(ResyncThrottle.prototype, 'book', () => 1000),
  ),
  plantedForSlowCopies('a copy does not give way to a flush', 1, () =>
    change(CopyFlush.prototype, 'mustWait', () => false),
  ),
  plantedForSlowCopies('what a copy has done is never durable', 2, () =>
    change(CopyFlush.prototype, 'flush', () => false),
  ),
  planted('forget that reads wait for regions in doubt', 79, () =>
    change(Resync.prototype, 'nextDemanded', () => -1),
  ),
  plantedForScrubs('scrub without a claim', 3, () =>
    change<ScrubInsides, [boolean]>(ScrubRegion.prototype, 'acquire', (scrub, _, [exclusive]) => {
      const { set, region, claim } = scrub;
      claim.start = region * set.regionSectors;
      claim.end = claim.start + set.sectorsOfRegion(region);
      claim.exclusive = exclusive;
      scrub.rangeGranted();
    }),
  ),
  plantedForCrashesOfScrubs('scrub a region in doubt without settling it', 7, () =>
    change<ScrubInsides>(ScrubRegion.prototype, 'rangeGranted', (scrub) => scrub.readPiece()),
  ),
  plantedForScrubs('scrub repairs from the minority', 1, () =>
    change<ScrubInsides>(ScrubRegion.prototype, 'plan', ({ found }, call) => {
      for (const { groups } of found) {
        groups.reverse();
        if (groups.length === 2) equalize(groups);
      }
      return call();
    }),
  ),
  plantedForScrubs('a copied leg votes', 5, () =>
    change<{ set: MirrorSet }>(Scrub.prototype, 'voters', ({ set }) =>
      set.legs.map(({ slot }) => slot),
    ),
  ),
  plantedForScrubs('scrub repairs what nobody asked to repair', 2, () =>
    change<Scrub, [unknown, boolean]>(Scrub.prototype, 'begin', (_, call, [, anew]) =>
      call({ fromLeg: 0 }, anew),
    ),
  ),
  plantedForScrubs('scrub reports one block too little', 5, () =>
    change<Scrub, [{ sectors: number }, object]>(
      Scrub.prototype,
      'mismatch',
      (_, call, [found, findings]) =>
        call({ ...found, sectors: Math.max(1, found.sectors - 1) }, findings),
    ),
  ),
  plantedForScrubs('scrub leaves unreadable sectors as they are', 2, () =>
    change(ScrubRegion.prototype, 'addRun', () => undefined),
  ),
];

/** The smaller side gets a voice too many. */
function equalize(groups: number[][]): void {
  const [first = []] = groups;
  while (first.length * 2 <= groups.flat().length) first.push(first[0] ?? 0);
}
