/**
 * Starts the mirror that the legs of a request already belong to, so that the `dmio serve` command that
 * created a mirror can also restart it, and `dmio create --read-only` can read one.
 */
import { randomUUID } from 'node:crypto';
import { basename, dirname } from 'node:path';
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { getImageSectors, matchesLegName } from '../../core/mirror/format/superblock.ts';
import { isPartiallyCreated, type LegWithMetadata } from '../legs/inspect/superblocks.ts';
import { describeError } from '../os/system-error.ts';
import type { MirrorPlan } from '../runtime/mirror-plan.ts';
import { getCapabilities, NATIVE_METADATA } from '../spec/metadata.ts';
import type { Device } from '../devices/device.ts';
import {
  filterMirrorLegs,
  findMirrorInDir,
  noMirrorError,
  planExternalMirror,
} from '../metadata/external.ts';
import { planTrustedLegs } from '../metadata/load.ts';
import { listExcludedInputs, planNativeMirror, planToSpec } from '../metadata/plan.ts';
import { planReadOnlyMirror } from '../metadata/read-only.ts';
import {
  type DeviceRequest,
  buildMirrorSpec,
  erasesLegs,
  listSpecPaths,
  type Creation,
  type PreparedMirror,
} from './spec.ts';

/**
 * Prepares the start of the existing mirror, or returns null if a new mirror is to be created.
 * @throws ControlError if the existing mirror cannot start, or a required mirror does not exist
 */
export async function adoptMirror(creation: Creation): Promise<PreparedMirror | null> {
  const { request, legs, marked, metadata } = creation;
  const paths = listSpecPaths(request);
  if (legs.isReadOnly) {
    const plan = await planReadOnlyMirror(paths, legs, randomUUID());
    if (plan === null) return null;
    return {
      spec: buildMirrorSpec(request, metadata, plan.assembly.authoritative.dataSectors),
      plan,
    };
  }
  const { stateDir, isVolatile } = getCapabilities(metadata);
  if (stateDir !== null) return adoptExternalMirror(creation, stateDir);
  if (isVolatile || request.source === 'create') return null;
  // A superblock that an interrupted creation left behind does not count.
  if (hasSuperblock(marked) && !isPartiallyCreated(marked, paths))
    return adoptNativeMirror(creation);
  if (request.mayCreate) return null;
  throw new ControlError(
    'bad-leg',
    `leg ${paths[0] ?? ''} has no dmiod superblock. ${CREATE_HINT}`,
  );
}

const CREATE_HINT = 'To create a new mirror, use --create --size SIZE';

export function hasSuperblock(marked: readonly LegWithMetadata[]): boolean {
  return marked.some(({ metadata }) => metadata.kind === 'superblock');
}

async function adoptExternalMirror(
  { request, legs, metadata }: Creation,
  dir: string,
): Promise<PreparedMirror | null> {
  const paths = listSpecPaths(request);
  const superblock = findMirrorInDir(dir, paths);
  if (superblock === null && request.source === 'serve' && !request.mayCreate)
    throw noMirrorError(dir, paths, CREATE_HINT);
  if (superblock === null || request.force === true) return null;
  if (request.source === 'create') {
    const [listedLeg = ''] = filterMirrorLegs(superblock, paths);
    throw new ControlError(
      'would-lose-data',
      `leg ${listedLeg} belongs to mirror ${superblock.mirrorName}, according to the metadata in ` +
        `${dir}. To ${erasesLegs(request) ? 'erase all legs' : 'create a new mirror anyway'}, use --force. To start the existing mirror, run: ` +
        `dmio assemble ${paths.map(shellQuote).join(' ')} --metadata ${shellQuote(`external:${dir}`)}`,
    );
  }
  const read = (): Promise<MirrorPlan> => planExternalMirror(superblock, dir, legs);
  const plan = await planTrustedLegs('assemble', legs, null, read);
  await legs.takeOver();
  return { spec: planToSpec(plan, metadata), plan };
}

/**
 * Leg files that this command has just created are deleted again, and are recreated and re-added once
 * the mirror is running.
 * @throws ControlError with code `bad-leg` if a leg is not part of the mirror; with code
 *   `bad-argument` if the requested size or region size differs; with code `would-lose-data`
 */
async function adoptNativeMirror({ request, legs, marked }: Creation): Promise<PreparedMirror> {
  const legsToRecreate = [...legs.created];
  const paths = listSpecPaths(request).filter((path) => !legsToRecreate.includes(path));
  const formattedSectors = new Map(marked.map(({ path, deviceSectors }) => [path, deviceSectors]));
  const read = async (): Promise<MirrorPlan> => {
    const known = { mirrorUuid: null, record: null, formattedSectors };
    const found = await planNativeMirror(legs.getBlockDevices(paths), known);
    const plan = assignRecreatedLegs(found, legsToRecreate);
    const [foreignLeg] = listExcludedInputs(plan);
    if (foreignLeg !== undefined) {
      throw new ControlError(
        'bad-leg',
        `cannot use leg ${foreignLeg.path}: ${foreignLeg.reason}. The other legs belong to ` +
          'an existing mirror. To start that mirror, omit this leg',
      );
    }
    checkGeometryMatches(request, plan);
    return plan;
  };
  for (const path of legsToRecreate) await legs.rollBackOne(path);
  // Validate before the takeover, so that a refusal does not disturb a host that is using the remote
  // legs. That host may change the metadata until the takeover, so it is read again afterward.
  if (paths.some(isLegUri)) {
    await read();
    await legs.takeOverAndReopen();
  }
  const plan = await planTrustedLegs('assemble', legs, null, read);
  const onStarted = async ({ name, legManager, log }: Device): Promise<void> => {
    for (const leg of legsToRecreate) {
      // Only log a failure, because the mirror can run degraded.
      await legManager.reAdd(leg, 'operator', true).catch((error: unknown) => {
        log.error({ device: name, leg, why: describeError(error) }, 'cannot recreate the leg');
      });
    }
  };
  return { spec: planToSpec(plan, NATIVE_METADATA), plan, onStarted };
}

/**
 * Checks that the requested size and region size, if any, are those of the existing mirror.
 * @throws ControlError with code `bad-argument`
 */
function checkGeometryMatches(request: DeviceRequest, { assembly }: MirrorPlan): void {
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
 * Returns a map from old to new directory. For each present leg, the old directory is the one that
 * the superblock records, and the new one is where the leg was found.
 */
function mapMovedDirs({ assembly, legs }: MirrorPlan): ReadonlyMap<string, string> {
  const present = assembly.legs.flatMap(({ entry, input }, i) => {
    const path = legs[i]?.path;
    return input === null || path === undefined ? [] : [[entry.name, path] as const];
  });
  return new Map(present.map(([name, path]) => [dirname(name), dirname(path)]));
}

/**
 * Assigns each path in `legsToRecreate` to the missing leg with the same name, allowing for a
 * directory that has moved.
 * @throws ControlError with code `would-lose-data` if a path matches no missing leg
 */
function assignRecreatedLegs(plan: MirrorPlan, legsToRecreate: readonly string[]): MirrorPlan {
  const isMissing = ({ state }: { readonly state: string }): boolean => state === 'missing';
  const unassigned = [...legsToRecreate];
  const movedDirs = mapMovedDirs(plan);
  const matchesLeg = (name: string, path: string): boolean =>
    matchesLegName(name, path) ||
    (movedDirs.get(dirname(name)) === dirname(path) && basename(name) === basename(path));
  const legs = plan.legs.map((leg, i) => {
    const name = plan.assembly.legs[i]?.entry.name ?? leg.path;
    const index = isMissing(leg) ? unassigned.findIndex((path) => matchesLeg(name, path)) : -1;
    const [path = leg.path] = index < 0 ? [] : unassigned.splice(index, 1);
    return { ...leg, path };
  });
  const unknown = legsToRecreate.find(
    (path) => !legs.some((leg) => isMissing(leg) && leg.path === path),
  );
  if (unknown === undefined) return { ...plan, legs };
  const [missing] = legs.filter(isMissing);
  const missingText = missing === undefined ? '' : ` whose leg ${missing.path} is missing`;
  const hint =
    missing === undefined
      ? `Omit ${unknown}`
      : `To recreate that leg, specify ${missing.path} instead`;
  const message = `${unknown} does not exist, and there is already a mirror on ${plan.paths.join(', ')}${missingText}`;
  throw new ControlError(
    'would-lose-data',
    `${message}. ${hint}. New legs can only be added to a running mirror`,
  );
}
