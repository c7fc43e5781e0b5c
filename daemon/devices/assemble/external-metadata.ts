/**
 * A mirror with `--metadata external:DIR`: its legs carry nothing, its set file in DIR says who is in sync, and where
 * they may differ. Who does not have it on record knows the legs by their names there.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { isNameOf, type Superblock } from '../../../core/mirror/format/superblock.ts';
import { withoutNew } from '../../legs/blank-check.ts';
import { mapIn } from '../../legs/metadata.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import { seenMirror } from '../../state/device-record.ts';
import { SetFiles } from '../../state/mirror-state-files.ts';
import { refuseShort } from '../create/reserve-metadata.ts';
import { planFiled, plainMap } from './plan.ts';

/**
 * The set in the folder that was written last and has one of these legs; null: there is none.
 * @throws ControlError bad-argument
 */
export function setInFolder(folder: string, paths: readonly string[]): Superblock | null {
  const found = new SetFiles(folder).all().filter((word) => legsIn(word, paths).length > 0);
  return found.toSorted((a, b) => b.writtenAtMs - a.writtenAtMs)[0] ?? null;
}

/** Those of the paths that the set has legs at. */
export function legsIn({ legs }: Superblock, paths: readonly string[]): readonly string[] {
  return paths.filter((path) => legs.some(({ name }) => isNameOf(name, path)));
}

/**
 * How it starts from the legs that are open.
 * @throws ControlError no-leg: none in sync is there; bad-leg; busy: a daemon has its set file
 */
export async function planInFolder(
  word: Superblock,
  folder: string,
  legs: OpenLegs,
): Promise<SetPlan> {
  const paths = [...legs.devices.keys(), ...legs.stacked.keys()];
  for (const path of legsIn(word, paths)) refuseShort(path, legs, word.dataSectors);
  const listed = word.legs.map(({ uuid, name }) => {
    const path = paths.find((one) => isNameOf(name, one)) ?? name;
    return { uuid, path, startSector: 0, deviceSectors: 0 };
  });
  const record = seenMirror(listed, word);
  const { legs: now } = await withoutNew(record, folder);
  const isEmptied = ({ path, state }: (typeof now)[number]): boolean =>
    record.legs.some((leg) => leg.path === path && leg.state !== state);
  const emptied = new Set(now.filter(isEmptied).map(({ path }) => path));
  const plan = planFiled(word, record, (path) => legs.isOpen(path), emptied);
  legs.setFile = await new SetFiles(folder).open(word.setUuid, legs.loop);
  return withMap(plan, legs.setFile, false);
}

/** The plan, with what its set file says of regions. `isAllInDoubt`: whatever that says. */
export async function withMap(
  plan: SetPlan,
  file: BlockDevice,
  isAllInDoubt: boolean,
): Promise<SetPlan> {
  const map = await mapIn(file, plan.assembly);
  if (isAllInDoubt) map.states.fill(REGION_STATE.DIRTY);
  return { ...plan, map: plainMap(map, plan.assembly) };
}

/** A new mirror has all the legs of these sets: nobody is to find them any more. */
export async function forgetReplaced(
  folder: string,
  paths: readonly string[],
  setUuid: string | null,
): Promise<void> {
  const sets = new SetFiles(folder);
  for (const word of sets.all()) {
    const isReplaced = legsIn(word, paths).length === word.legs.length;
    if (isReplaced && word.setUuid !== setUuid) await sets.remove(word.setUuid);
  }
}

export function refuseKnownSet(
  { setName }: Superblock,
  folder: string,
  paths: readonly string[],
): never {
  const way = `To start the existing mirror, run: dmio assemble ${paths.join(' ')} --metadata external:${folder}`;
  throw new ControlError(
    'would-lose-data',
    `leg ${paths[0] ?? ''} belongs to mirror ${setName}, according to the metadata in ` +
      `${folder}. To create a new mirror anyway, use --force. ${way}`,
  );
}
