/**
 * Turns the plan that the metadata proposes into one from which a mirror may start. `approvePlan` is the
 * only source of a `MirrorPlan`, and needs a verdict of `decideLeg` on every present leg, so no kind of
 * start can skip that decision.
 */
import { randomUUID } from 'node:crypto';
import { assert } from '../../../core/base/assert.ts';
import { pickReadOnlyOptionCodes } from '../../../core/control/options.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import type { LegVerdict, Suspicion } from '../../legs/inspect/decide.ts';
import type {
  MirrorPlan,
  PlannedLeg,
  ProposedPlan,
} from '../../engine/running-device/mirror-plan.ts';

/** Where a leg was found, and why the mirror starts without it. */
export type LeftOutLeg = Pick<PlannedLeg, 'path' | 'reason'>;

interface StartMode {
  readonly isReadOnly: boolean;
  /** The UUID in the device record, if the device has one. See `restrictToReading`. */
  readonly recordedUuid?: string | null | undefined;
}

/**
 * Applies the verdicts, which are keyed by path.
 *
 * In a writable mirror, a leg stays in sync under suspicion only if it shows no write, as after `touch`.
 * A scrub then checks all of it. Where no checksums exist, the regions become dirty and the first leg wins.
 */
export function approvePlan(
  proposed: ProposedPlan,
  verdicts: ReadonlyMap<string, LegVerdict>,
  { isReadOnly, recordedUuid }: StartMode,
): MirrorPlan {
  const getVerdict = ({ path }: PlannedLeg): LegVerdict => {
    const verdict = verdicts.get(path);
    assert(verdict !== undefined, 'a present leg has no verdict');
    assert(verdict.kind !== 'refuse', 'a mirror cannot start with a refused leg');
    assert(verdict.kind !== 'leave-out' || isReadOnly, 'a leg that was left out could be written');
    return verdict;
  };
  const suspects = proposed.legs.filter(
    (leg) => leg.state !== 'missing' && getSuspicion(getVerdict(leg)) !== undefined,
  );
  const suspectSources = suspects.filter((leg) => getVerdict(leg).kind === 'in-sync');
  const isTrusted = suspectSources.length === 0;
  const hasChecksums = suspectSources.some(({ onDisk }) => onDisk?.superblock.hasChecksums);
  const { assembly, bitmap } = proposed;

  const adopted = proposed.legs.find(
    (leg) => leg.state !== 'missing' && getVerdict(leg).kind === 'adopt',
  );

  let plan: ProposedPlan =
    adopted !== undefined
      ? adoptLeg(proposed, adopted)
      : {
          ...proposed,
          assembly: { ...assembly, isClean: assembly.isClean && (isTrusted || isReadOnly) },
          bitmap: isTrusted ? bitmap : markUnverifiableDirty(bitmap, hasChecksums),
          legs: proposed.legs.map((leg) =>
            leg.state === 'missing' ? leg : applyVerdict(leg, getVerdict(leg), hasChecksums),
          ),
        };
  if (isReadOnly)
    plan = restrictToReading(plan, isTrusted || hasChecksums, recordedUuid ?? randomUUID());
  assert(
    plan.legs.some(({ state }) => state === 'in-sync'),
    'the plan has no in-sync leg',
  );
  return {
    ...plan,
    approval: {
      isReadOnly,
      suspectLegs: suspects.map(({ path }) => path),
      adoptedLeg: adopted?.path,
      keepsChangedContent:
        adopted !== undefined &&
        (assembly.authoritative.isZeroing === true ||
          getSuspicion(getVerdict(adopted)) === 'modified'),
    },
  };
}

function getSuspicion(verdict: LegVerdict): Suspicion | undefined {
  return 'suspicion' in verdict ? verdict.suspicion : undefined;
}

/** Returns the leg as it starts. Without a suspicion, the verdict only confirms what the metadata says. */
function applyVerdict(leg: PlannedLeg, verdict: LegVerdict, hasChecksums: boolean): PlannedLeg {
  if (getSuspicion(verdict) === undefined) {
    const agrees = (verdict.kind === 'in-sync') === (leg.state === 'in-sync');
    assert(agrees, 'the verdict on a trusted leg contradicts its metadata');
    return leg;
  }
  if (verdict.kind === 'in-sync') {
    assert(leg.state === 'in-sync', 'a verdict cannot make a stale leg in sync (I7)');
    const entry = hasChecksums ? ({ ...leg.entry, needsScrub: true } as const) : leg.entry;
    return { ...leg, entry, reason: { code: 'possibly-modified-externally' } };
  }
  return { ...requireFullResync(leg), reason: { code: 'rolled-back' } };
}

/**
 * Returns the plan of a leg that is missing because it shows an outside write or is an older copy. The
 * superblocks then record that the leg needs a full resync.
 */
export function planLeftOutLeg(leg: PlannedLeg, { path, reason }: LeftOutLeg): PlannedLeg {
  return { ...requireFullResync(leg), path, reason };
}

/**
 * Makes one leg the source of everything, even for the legs that are absent. Whatever the metadata says about
 * the content is void: the checksums, the bad blocks, and which regions hold zeros. The first superblock
 * update records all of this at once, so a crash cannot leave a leg half adopted.
 */
function adoptLeg(plan: ProposedPlan, adopted: PlannedLeg): ProposedPlan {
  const authoritative = {
    ...plan.assembly.authoritative,
    zeroed: false,
    isZeroing: undefined,
    badBlocks: [],
  };
  const legs = plan.legs.map((leg) =>
    leg === adopted ? { ...leg, hasOutdatedChecksums: true } : requireFullResync(leg),
  );
  return { ...plan, legs, assembly: { ...plan.assembly, authoritative } };
}

function requireFullResync(leg: PlannedLeg): PlannedLeg {
  return {
    ...leg,
    state: leg.state === 'in-sync' ? 'resyncing' : leg.state,
    canResyncFromBitmap: false,
    hasKnownHistory: false,
  };
}

/** Marks the regions without checksums as dirty. A region that was never written has none. */
function markUnverifiableDirty(
  bitmap: ProposedPlan['bitmap'],
  hasChecksums: boolean,
): ProposedPlan['bitmap'] {
  if (bitmap === null) return null;
  const states = bitmap.states.map((state) =>
    hasChecksums && state !== REGION_STATE.NEVER_WRITTEN ? state : REGION_STATE.DIRTY,
  );
  return { ...bitmap, states };
}

/**
 * Returns a plan that needs no resync, because read-only legs cannot be resynced. Each leg that would
 * need one becomes stale, and is never read.
 * @param areInterchangeable false if the in-sync legs may differ where neither the bitmap nor a
 *   checksum shows it. Only the first of them then stays in sync.
 * @param mirrorUuid replaces the UUID from the superblocks. The daemon identifies a mirror and its state
 *   file by UUID, and must not mistake this device for the writable mirror that the legs belong to.
 */
function restrictToReading(
  plan: ProposedPlan,
  areInterchangeable: boolean,
  mirrorUuid: string,
): ProposedPlan {
  const first = plan.legs.find(({ state }) => state === 'in-sync');
  const legs = plan.legs.map((leg): PlannedLeg => {
    const isReadable = leg.state === 'in-sync' && (areInterchangeable || leg === first);
    if (isReadable || leg.state === 'missing') return leg;
    return { ...leg, state: 'stale', reason: { code: 'unsynced-read-only' } };
  });
  const stored = plan.assembly.authoritative;
  const authoritative = {
    ...stored,
    mirrorUuid,
    optionCodes: pickReadOnlyOptionCodes(stored.optionCodes),
  };
  return { ...plan, legs, assembly: { ...plan.assembly, authoritative } };
}
