/**
 * Plans the start of a mirror whose legs are open read-only. Such a mirror has no superblock updates,
 * stored dirty bits or resyncs, so its bitmap exists only in memory. If the legs have superblocks, those decide
 * which legs are in sync. A leg that cannot be trusted gets the state `stale`, and is never read.
 */
import { ControlError } from '../../core/control/error.ts';
import { NO_OPTION_CODES } from '../../core/mirror/format/superblock.ts';
import type { LegState } from '../../core/mirror/legs/leg.ts';
import { findLegsWithMetadata } from '../legs/inspect/superblocks.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import type { MirrorPlan } from '../runtime/mirror-plan.ts';
import { planNativeMirror } from './plan.ts';

/**
 * Returns a read-only plan (see `toReadOnlyPlan`) from the superblocks on the legs, or null if no
 * leg has one. The stored bitmaps are discarded.
 *
 * In the plan, `mirrorUuid` replaces the UUID from the superblocks. The daemon identifies a mirror
 * and its state file by UUID, so with the stored UUID it would mistake this device for the writable
 * mirror that the legs belong to.
 * @throws ControlError with code `bad-leg` if a superblock is damaged, or any error of
 *   `planNativeMirror`
 */
export async function planReadOnlyMirror(
  paths: readonly string[],
  legs: OpenLegs,
  mirrorUuid: string,
): Promise<MirrorPlan | null> {
  const legsWithMetadata = await findLegsWithMetadata(legs, paths);
  const invalid = legsWithMetadata.find(({ metadata }) => metadata.kind === 'invalid');
  if (invalid?.metadata.kind === 'invalid') {
    throw new ControlError(
      'bad-leg',
      `cannot use leg ${invalid.path}: ${invalid.metadata.reason}. Omit this leg`,
    );
  }
  if (legsWithMetadata.length === 0) return null;
  const known = { mirrorUuid: null, record: null };
  return detachFromMetadata(await planNativeMirror(legs.getBlockDevices(paths), known), mirrorUuid);
}

/** Converts a plan from superblocks to a read-only plan, as `planReadOnlyMirror` describes. */
export function detachFromMetadata(plan: MirrorPlan, mirrorUuid: string): MirrorPlan {
  const { assembly } = plan;
  const authoritative = { ...assembly.authoritative, mirrorUuid, optionCodes: NO_OPTION_CODES };
  return toReadOnlyPlan({ ...plan, assembly: { ...assembly, authoritative }, bitmap: null });
}

/**
 * Returns a copy of the plan that needs no resync, because read-only legs cannot be resynced:
 *
 * - If the mirror was stopped cleanly, all in-sync legs stay in sync. Otherwise they may differ
 *   from each other, so only the first of them stays in sync.
 * - Missing legs stay missing.
 * - Every other leg, including one that was resyncing, becomes stale with the reason
 *   `unsynced-read-only`.
 *
 * The copy is also marked as clean, because the legs that remain in sync cannot differ.
 */
export function toReadOnlyPlan(plan: MirrorPlan): MirrorPlan {
  const { assembly } = plan;
  const first = assembly.legs.findIndex(({ state }) => state === 'in-sync');
  const toReadOnlyState = (state: LegState, i: number): LegState => {
    const isReadable = state === 'in-sync' && (assembly.isClean || i === first);
    return isReadable || state === 'missing' ? state : 'stale';
  };
  const states = assembly.legs.map(({ state }, i) => toReadOnlyState(state, i));
  const legs = plan.legs.map((leg, i) => {
    const state = states[i] ?? leg.state;
    return { ...leg, state, reason: state === 'stale' ? MAY_DIFFER_REASON : leg.reason };
  });
  const assemblyLegs = assembly.legs.map((leg, i) => ({ ...leg, state: states[i] ?? leg.state }));
  return { ...plan, assembly: { ...assembly, legs: assemblyLegs, isClean: true }, legs };
}

const MAY_DIFFER_REASON = { code: 'unsynced-read-only' } as const;
