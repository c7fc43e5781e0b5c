/**
 * `dmio assemble`: a device made of what its legs say. It is a takeover, too: first the legs are only looked at, so
 * that a refusal disturbs nobody; then they are taken from the host that has them, and read again.
 */
import { ControlError } from '../../../core/control/error.ts';
import { isExport, isLegUri } from '../../../core/control/leg-name.ts';
import { ONLY_ON_LEGS, type OnPeerLoss } from '../../../core/control/on-peer-loss.ts';
import { rulesOf, type DeviceIdentity, type DeviceRecord } from '../../state/device-record.ts';
import type { Device } from '../device.ts';
import { OpenLegs, type OpenLegsOptions } from '../../legs/open-legs.ts';
import { excludedOf, planNative, tableOfPlan } from './plan.ts';
import { writtenByOthers } from '../checks/external-writes.ts';
import { refuseTwins } from '../../legs/names.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { BuildContext } from '../context.ts';
import { legsIn, planInFolder, setInFolder } from './external-metadata.ts';
import { isNameOf, type Superblock } from '../../../core/mirror/format/superblock.ts';
import { fitPlan, start } from './activate.ts';

export interface Assembly {
  readonly device: Device;
  /** Legs that were named and are none of the set. */
  readonly leftOut: readonly string[];
}

/** A set as its legs tell it: open, and what is to become of it. */
export interface OpenedSet {
  readonly legs: OpenLegs;
  readonly plan: SetPlan;
  /** As they were named. */
  readonly paths: readonly string[];
  readonly options: AssembleOptions;
}

export interface AssembleOptions {
  /** Legs that are none of the set, or damaged, are left out. */
  readonly force: boolean;
  /** Where its set file is; null: the metadata is on the legs. */
  readonly folder: string | null;
  /** See `DeviceIdentity`. */
  readonly restart?: false | undefined;
  /** Left out: as the device's record has it. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
}

/** @throws ControlError bad-leg, would-lose-data, and what opening refuses; nothing is open then */
export async function openSet(
  paths: readonly string[],
  options: AssembleOptions,
  context: BuildContext,
): Promise<OpenedSet> {
  if (options.folder !== null && holdsClients(options)) {
    throw new ControlError('bad-argument', ONLY_ON_LEGS);
  }
  await refuseTwins(paths);
  await context.stack.gather(paths, null);
  const legs = await OpenLegs.open(paths, { ...openingOf(options, context), cache: {} });
  try {
    return { legs, plan: await planFromMetadata(paths, options, legs), paths, options };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

function holdsClients({ onPeerLoss = 'continue' }: AssembleOptions): boolean {
  return onPeerLoss !== 'continue';
}

function openingOf(
  options: AssembleOptions,
  { environment, stack }: BuildContext,
): OpenLegsOptions {
  return {
    ...environment,
    // Its metadata has the name: `heldFor` tells it.
    upper: '',
    stack,
    readOnly: false,
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    leavesDamaged: options.force,
    // Nothing is written without it. Otherwise an address that does not answer may be a slip.
    mayBeAway: holdsClients(options),
  };
}

/** @throws ControlError no-leg, bad-leg, would-lose-data */
async function planFromMetadata(
  paths: readonly string[],
  { force, folder }: AssembleOptions,
  legs: OpenLegs,
): Promise<SetPlan> {
  if (folder !== null) {
    return planInFolder(await knownThere(paths, folder, legs, force), folder, legs);
  }
  const blocks = legs.blocksAt(paths);
  if (blocks.size === 0) {
    throw new ControlError(
      'no-leg',
      `no usable leg was found: ${[...legs.missing.values()].join('; ')}`,
    );
  }
  const plan = await planNative(blocks, { setUuid: null, record: null });
  const [stranger] = excludedOf(plan);
  if (stranger !== undefined && !force) {
    const { path, reason } = stranger;
    throw new ControlError(
      'would-lose-data',
      `cannot use leg ${path}: ${reason}. To assemble without it, use --force`,
    );
  }
  return plan;
}

/**
 * The legs of the set are this host's from now on; what they say then.
 * @throws ControlError taken-over: another host has been faster; as `openSet`
 */
async function takeOver({ legs, plan, paths, options }: OpenedSet): Promise<SetPlan> {
  if (!paths.some(isLegUri)) return plan;
  for (const { path, reason } of excludedOf(plan)) {
    await legs.closeOne(path);
    legs.missing.set(path, reason);
  }
  await legs.takeOverAnew();
  return planFromMetadata(paths, options, legs);
}

/**
 * Exports that were named and cannot be reached are the legs that the set misses: by their names, or as only one is
 * left of each. Hosts may have different names for one export; when it is back, its metadata must prove it.
 */
function withAway(plan: SetPlan, away: readonly string[]): SetPlan {
  const missing = plan.legs.filter(({ state }) => state === 'missing');
  const places = new Map(missing.map((leg) => [leg, away.find((uri) => isNameOf(leg.path, uri))]));
  const [leg, ...moreLegs] = missing.filter((one) => places.get(one) === undefined);
  const [uri, ...moreUris] = away.filter((one) => ![...places.values()].includes(one));
  if (leg !== undefined && moreLegs.length + moreUris.length === 0) places.set(leg, uri);
  return { ...plan, legs: plan.legs.map((one) => ({ ...one, path: places.get(one) ?? one.path })) };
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
    const names = `${paths.join(', ')}. With external metadata, specify each leg by its original path`;
    throw new ControlError('bad-leg', `${folder} contains no mirror state file for ${names}`);
  }
  const ours = legsIn(word, paths);
  const strangers = paths.filter((path) => !ours.includes(path));
  const [stranger] = strangers;
  if (stranger !== undefined && !force) {
    const why = `does not belong to mirror ${word.setName}. To assemble without it, use --force`;
    throw new ControlError('would-lose-data', `leg ${stranger} ${why}`);
  }
  for (const path of strangers) {
    await legs.closeOne(path);
    legs.missing.set(path, `does not belong to mirror ${word.setName}`);
  }
  return word;
}

/** Legs that were named and are none of the set, or cannot be told to be. */
function leftOutOf(legs: OpenLegs, plan: SetPlan): readonly string[] {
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
export async function buildOpened(
  name: string,
  found: OpenedSet,
  record: DeviceRecord | null,
  context: BuildContext,
): Promise<Assembly> {
  const { legs, paths, options } = found;
  const { folder, restart, onPeerLoss } = options;
  try {
    const away = paths.filter((path) => isExport(path) && legs.missing.has(path));
    const asFound = await takeOver(found);
    if (record !== null) legs.written = await writtenByOthers(legs, record);
    const known =
      record === null
        ? null
        : { setUuid: record.setUuid, record: record.mirror, written: legs.written };
    const blocks = legs.blocksAt(asFound.paths);
    // Its set file is what this host remembers of it, too.
    const isAsFound = known === null || folder !== null;
    const plan = withAway(isAsFound ? asFound : await planNative(blocks, known), away);
    const leftOut = leftOutOf(legs, plan);
    legs.heldFor(name);
    await fitPlan(legs, plan, record);
    // An operator has named them: they come back by themselves.
    for (const path of away) legs.keys.delete(path);
    const table = [tableOfPlan(plan, folder)];
    // The next start must hear of it when legs have moved, or their servers know this host by another number.
    const isWhereItWas = table[0] === record?.table[0] && !paths.some(isLegUri);
    const isAsItWas = isWhereItWas && (onPeerLoss ?? record?.onPeerLoss) === record?.onPeerLoss;
    const identity: DeviceIdentity = {
      name,
      source: record?.source ?? 'create',
      table,
      readOnly: record?.readOnly ?? false,
      ...rulesOf({ ...record, onPeerLoss: onPeerLoss ?? record?.onPeerLoss }),
      cache: record?.cache ?? {},
      blockBytes: record?.blockBytes,
      restart,
      setUuid: plan.assembly.ruler.setUuid,
    };
    const recording = record === null ? 'new' : isAsItWas ? 'known' : 'needed';
    const how = { plan, log: null, thread: null, recording } as const;
    return { device: await start(identity, legs, context, how), leftOut };
  } catch (error) {
    await legs.close();
    throw error;
  }
}
