/** `dmio assemble`: a device made of what its legs say. */
import { ControlError } from '../../core/control/error.ts';
import { ONLY_ON_LEGS, type WhenAlone } from '../../core/control/when-alone.ts';
import { rulesOf, type DeviceIdentity, type DeviceRecord } from '../state/device-record.ts';
import type { Device } from './device.ts';
import { OpenLegs } from '../legs/open-legs.ts';
import { excludedOf, planNative, tableOfPlan } from './start-plan.ts';
import { writtenByOthers } from './written-by-others.ts';
import { refuseTwins } from '../legs/names.ts';
import type { SetPlan } from '../plane/set-plan.ts';
import type { BuildContext } from './context.ts';
import { legsIn, planInFolder, setInFolder } from './set-in-folder.ts';
import type { Superblock } from '../../core/mirror/metadata/superblock.ts';
import { fitPlan, start } from './start.ts';

export interface Assembly {
  readonly device: Device;
  /** Legs that were named and are none of the set. */
  readonly leftOut: readonly string[];
}

/** A set as its legs tell it: open, and what is to become of it. */
export interface FoundSet {
  readonly legs: OpenLegs;
  readonly plan: SetPlan;
  /** Where its set file is; null: the metadata is on the legs. */
  readonly folder: string | null;
  readonly whenAlone: WhenAlone | undefined;
}

export interface FindOptions {
  /** Legs that are none of the set, or damaged, are left out. */
  readonly force: boolean;
  readonly folder: string | null;
  /** Left out: as the device's record has it. */
  readonly whenAlone?: WhenAlone | undefined;
}

/** @throws ControlError bad-leg, would-lose-data, and what opening refuses; nothing is open then */
export async function findSet(
  paths: readonly string[],
  { force, folder, whenAlone }: FindOptions,
  { environment, stack }: BuildContext,
): Promise<FoundSet> {
  if (folder !== null && (whenAlone ?? 'go-on') !== 'go-on')
    throw new ControlError('bad-argument', ONLY_ON_LEGS);
  await refuseTwins(paths);
  await stack.gather(paths, null);
  const legs = await OpenLegs.open(paths, {
    ...environment,
    // Its metadata has the name: `heldFor` tells it.
    upper: '',
    stack,
    readOnly: false,
    cache: {},
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    leavesDamaged: force,
  });
  try {
    if (folder !== null) {
      const word = await knownThere(paths, folder, legs, force);
      return { legs, plan: await planInFolder(word, folder, legs), folder, whenAlone };
    }
    const known = { setUuid: null, record: null };
    const blocks = legs.blocksAt(paths);
    if (blocks.size === 0) {
      throw new ControlError('no-leg', `no leg is left: ${[...legs.missing.values()].join('; ')}`);
    }
    const plan = await planNative(blocks, known);
    const [stranger] = excludedOf(plan);
    if (stranger !== undefined && !force) {
      const { path, reason } = stranger;
      throw new ControlError('would-lose-data', `leg ${path}: ${reason}; --force leaves it out`);
    }
    return { legs, plan, folder, whenAlone };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

/** The set that the folder knows of these legs; those it does not have are let go, by `force`. @throws ControlError */
async function knownThere(
  paths: readonly string[],
  folder: string,
  legs: OpenLegs,
  force: boolean,
): Promise<Superblock> {
  const word = setInFolder(folder, paths);
  if (word === null) {
    const names = `${paths.join(', ')}; legs are known by the paths they had`;
    throw new ControlError('bad-leg', `${folder} has no mirror of ${names}`);
  }
  const ours = legsIn(word, paths);
  const strangers = paths.filter((path) => !ours.includes(path));
  const [stranger] = strangers;
  if (stranger !== undefined && !force) {
    const why = `is no leg of mirror ${word.setName}; --force leaves it out`;
    throw new ControlError('would-lose-data', `leg ${stranger} ${why}`);
  }
  for (const path of strangers) {
    await legs.closeOne(path);
    legs.missing.set(path, `is no leg of mirror ${word.setName}`);
  }
  return word;
}

/** Legs that were named and are none of the set, or cannot be told to be. */
export function leftOutOf({ legs, plan }: FoundSet): readonly string[] {
  const strangers = excludedOf(plan).map(({ path }) => path);
  const damaged = [...legs.missing.keys()].filter(
    (path) => !plan.legs.some((leg) => leg.path === path),
  );
  return [...strangers, ...damaged];
}

/**
 * The set becomes a device of this name. `record`: the daemon knows it, but could not start it: what it
 * remembers holds, also against legs that are older than that.
 * @throws ControlError nothing has changed, and nothing is open then
 */
export async function buildFound(
  name: string,
  { legs, plan: asFound, folder, whenAlone }: FoundSet,
  record: DeviceRecord | null,
  context: BuildContext,
): Promise<Device> {
  try {
    if (record !== null) legs.written = await writtenByOthers(legs, record);
    const known =
      record === null
        ? null
        : { setUuid: record.setUuid, record: record.mirror, written: legs.written };
    const blocks = legs.blocksAt(asFound.paths);
    // Its set file is what this host remembers of it, too.
    const isAsFound = known === null || folder !== null;
    const plan = isAsFound ? asFound : await planNative(blocks, known);
    legs.heldFor(name);
    await fitPlan(legs, plan, record);
    const table = [tableOfPlan(plan, folder)];
    // The record says where its legs are: when that has changed, the next start must hear of it.
    const isWhereItWas = table[0] === record?.table[0];
    const isAsItWas = isWhereItWas && (whenAlone === undefined || whenAlone === record?.whenAlone);
    const identity: DeviceIdentity = {
      name,
      source: record?.source ?? 'create',
      table,
      readOnly: record?.readOnly ?? false,
      ...rulesOf({ ...record, whenAlone: whenAlone ?? record?.whenAlone }),
      cache: record?.cache ?? {},
      blockBytes: record?.blockBytes,
      setUuid: plan.assembly.ruler.setUuid,
    };
    const recording = record === null ? 'new' : isAsItWas ? 'known' : 'needed';
    return await start(identity, legs, context, { plan, log: null, thread: null, recording });
  } catch (error) {
    await legs.close();
    throw error;
  }
}
