/*
 * Applies the flags of `dmio create` to the existing mirror that `dmio assemble` has found. A flag
 * that describes the layout cannot change that mirror, so the flag must match the metadata.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { checkOptions, type GivenOptions } from '../../../core/control/options.ts';
import { getImageSectors } from '../../../core/mirror/format/superblock.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';

export interface AssembleOverrides {
  readonly options?: GivenOptions | undefined;
  readonly sizeBytes?: number | undefined;
  readonly regionSizeBytes?: number | undefined;
  /** Replaces the set of write-mostly legs. */
  readonly writeMostly?: readonly string[] | undefined;
  readonly assumeClean?: boolean | undefined;
  readonly readOnly?: boolean | undefined;
}

/**
 * Checks that the requested size and region size, if any, are those of the existing mirror.
 * @throws ControlError with code `bad-argument`
 */
export function checkGeometryMatches(request: AssembleOverrides, { assembly }: MirrorPlan): void {
  const { dataSectors, regionSectors } = assembly.authoritative;
  for (const [label, requested, actual] of [
    [
      'size',
      request.sizeBytes,
      sectorsToBytes(getImageSectors(dataSectors, assembly.authoritative)),
    ],
    ['region size', request.regionSizeBytes, sectorsToBytes(regionSectors)],
  ] as const) {
    if (requested === undefined || requested === actual) continue;
    throw new ControlError(
      'bad-argument',
      `${label} ${requested} does not match the existing mirror on these legs (${actual} bytes)`,
    );
  }
}

/**
 * Checks that all overrides can apply to the mirror in `plan`.
 * @throws ControlError with code `bad-argument`; with code `would-lose-data` if `assumeClean` is
 *   set although a leg needs a resync
 */
export function checkOverrides(overrides: AssembleOverrides, plan: MirrorPlan): void {
  const { options = {}, writeMostly, assumeClean, readOnly } = overrides;
  checkGeometryMatches(overrides, plan);
  const legs = plan.legs.map(({ path }) => path);
  const unknownLeg = writeMostly?.find((leg) => !legs.includes(leg));
  if (unknownLeg !== undefined)
    throw new ControlError('bad-argument', `write-mostly ${unknownLeg}: not a leg of the mirror`);
  const outdated = plan.legs.find(({ state }) => state !== 'in-sync' && state !== 'missing');
  if (assumeClean === true && outdated !== undefined) {
    throw new ControlError(
      'would-lose-data',
      `leg ${outdated.path} is ${outdated.state}, so it needs a resync. Omit --assume-clean`,
    );
  }
  checkOptions(options, {
    isMirror: true,
    hasSuperblocks: plan.hasMetadataOnLegs && readOnly !== true,
    legs,
    slots: plan.legs.map(({ slot }) => slot),
    regionBytes: sectorsToBytes(plan.assembly.authoritative.regionSectors),
  });
}

/** Returns the plan with exactly the legs in `paths` marked as write-mostly, if `paths` is given. */
export function withWriteMostly(plan: MirrorPlan, paths?: readonly string[]): MirrorPlan {
  if (paths === undefined) return plan;
  const legs = plan.legs.map((leg) => ({ ...leg, writeMostly: paths.includes(leg.path) }));
  const planned = plan.assembly.legs.map((leg, i) => ({
    ...leg,
    entry: { ...leg.entry, writeMostly: legs[i]?.writeMostly === true },
  }));
  return { ...plan, legs, assembly: { ...plan.assembly, legs: planned } };
}
