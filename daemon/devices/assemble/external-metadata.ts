/**
 * Finds and plans mirrors that use `--metadata external:DIR`.
 *
 * The legs (backing stores) of such a mirror contain only data. The superblock, which lists the leg
 * states, and the write-intent bitmap are in a mirror state file in DIR. Unless the daemon has a
 * device record (its own JSON description of the device), legs can therefore be identified only by
 * the paths in that superblock. A plan (plan.ts) holds the state with which each leg starts.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { matchesLegName, type Superblock } from '../../../core/mirror/format/superblock.ts';
import { demoteBlankLegs } from '../../legs/blank-check.ts';
import { readStateFileBitmap } from '../../legs/metadata.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import { buildMirrorState } from '../../state/device-record.ts';
import { StateFileDir } from '../../state/mirror-state-files.ts';
import { checkLegSize } from '../create/reserve-metadata.ts';
import { planFromStateFile, serializeBitmap } from './plan.ts';

/**
 * Returns the most recently written superblock in `dir` that lists one of `paths`, or null if there
 * is none.
 * @throws ControlError with code `bad-argument`
 */
export function findMirrorInDir(dir: string, paths: readonly string[]): Superblock | null {
  const found = new StateFileDir(dir)
    .readAll()
    .filter((superblock) => filterMirrorLegs(superblock, paths).length > 0);
  return found.toSorted((a, b) => b.writtenAtMs - a.writtenAtMs)[0] ?? null;
}

/** Returns the entries of `paths` that the superblock lists as legs. */
export function filterMirrorLegs(
  { legs }: Superblock,
  paths: readonly string[],
): readonly string[] {
  return paths.filter((path) => legs.some(({ name }) => matchesLegName(name, path)));
}

/**
 * Plans the start of the mirror from the open legs, and opens the state file as `legs.stateFile`. A
 * leg that has become blank is not trusted as in sync.
 * @throws ControlError with code `no-leg` if no in-sync leg is present; with code `bad-leg` if a
 *   leg is too small; with code `busy` if another daemon has locked the state file
 */
export async function planExternalMirror(
  superblock: Superblock,
  dir: string,
  legs: OpenLegs,
): Promise<MirrorPlan> {
  const paths = [...legs.devices.keys(), ...legs.stacked.keys()];
  for (const path of filterMirrorLegs(superblock, paths))
    checkLegSize(path, legs, superblock.dataSectors);
  const listed = superblock.legs.map(({ uuid, name }) => {
    const path = paths.find((item) => matchesLegName(name, item)) ?? name;
    return { uuid, path, startSector: 0, deviceSectors: 0 };
  });
  const record = buildMirrorState(listed, superblock);
  const { legs: currentLegs } = await demoteBlankLegs(record, dir);
  const isBlank = ({ path, state }: (typeof currentLegs)[number]): boolean =>
    record.legs.some((leg) => leg.path === path && leg.state !== state);
  const blankLegs = new Set(currentLegs.filter(isBlank).map(({ path }) => path));
  const plan = planFromStateFile(superblock, record, (path) => legs.isOpen(path), blankLegs);
  // `dmio assemble` calls this function a second time after taking over remote legs. Close the
  // state file first, because the lock from the first call would block the new open.
  await legs.closeStateFile();
  legs.stateFile = await new StateFileDir(dir).open(superblock.mirrorUuid, legs.loop);
  return withStoredBitmap(plan, legs.stateFile, false);
}

/**
 * Returns the plan with the bitmaps from the mirror state file. `isAllDirty` marks every region as
 * dirty regardless of the stored bits.
 */
export async function withStoredBitmap(
  plan: MirrorPlan,
  file: BlockDevice,
  isAllDirty: boolean,
): Promise<MirrorPlan> {
  const bitmap = await readStateFileBitmap(file, plan.assembly);
  if (isAllDirty) bitmap.states.fill(REGION_STATE.DIRTY);
  return { ...plan, bitmap: serializeBitmap(bitmap, plan.assembly) };
}

/**
 * Deletes the state files in `dir` of older mirrors whose legs are all among `paths`, the legs of
 * the new mirror `mirrorUuid`. The old mirrors then cannot be assembled from legs that no longer
 * hold their data.
 */
export async function removeReplacedStateFiles(
  dir: string,
  paths: readonly string[],
  mirrorUuid: string | null,
): Promise<void> {
  const stateFiles = new StateFileDir(dir);
  for (const superblock of stateFiles.readAll()) {
    const isReplaced = filterMirrorLegs(superblock, paths).length === superblock.legs.length;
    if (isReplaced && superblock.mirrorUuid !== mirrorUuid)
      await stateFiles.remove(superblock.mirrorUuid);
  }
}

/**
 * Throws the error for an attempt to create a mirror on legs that already belong to a mirror in
 * `dir`.
 */
export function throwExistingMirror(
  { mirrorName }: Superblock,
  dir: string,
  paths: readonly string[],
): never {
  const hint = `To start the existing mirror, run: dmio assemble ${paths.map(shellQuote).join(' ')} --metadata ${shellQuote(`external:${dir}`)}`;
  throw new ControlError(
    'would-lose-data',
    `leg ${paths[0] ?? ''} belongs to mirror ${mirrorName}, according to the metadata in ` +
      `${dir}. To create a new mirror anyway, use --force. ${hint}`,
  );
}
