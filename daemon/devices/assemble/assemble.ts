/**
 * `dmio assemble`: a device made of what its legs say. It is a takeover, too: first the legs are only looked at, so
 * that a refusal disturbs nobody; then they are taken from the host that has them, and read again.
 */
import { ControlError } from '../../../core/control/error.ts';
import { isRemoteLeg, isLegUri } from '../../../core/control/leg-name.ts';
import {
  PEER_LOSS_UNSUPPORTED_MESSAGE,
  type OnPeerLoss,
} from '../../../core/control/on-peer-loss.ts';
import {
  normalizeMirrorPolicy,
  type DeviceDefinition,
  type DeviceRecord,
} from '../../state/device-record.ts';
import type { Device } from '../device.ts';
import { OpenLegs, type OpenLegsOptions } from '../../legs/open-legs.ts';
import { listExcludedInputs, planNativeMirror, formatPlanTable } from './plan.ts';
import { findExternallyWritten } from '../checks/external-writes.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceContext } from '../context.ts';
import { filterMirrorLegs, planExternalMirror, findMirrorInDir } from './external-metadata.ts';
import { matchesLegName, type Superblock } from '../../../core/mirror/format/superblock.ts';
import { reconcileLegsWithPlan, activateDevice } from './activate.ts';

export interface AssembleResult {
  readonly device: Device;
  /** Legs that were named and are none of the set. */
  readonly leftOut: readonly string[];
}

/** A set as its legs tell it: open, and what is to become of it. */
export interface OpenedMirror {
  readonly legs: OpenLegs;
  readonly plan: MirrorPlan;
  /** As they were named. */
  readonly paths: readonly string[];
  readonly options: AssembleOptions;
}

export interface AssembleOptions {
  /** Legs that are none of the set, or damaged, are left out. */
  readonly force: boolean;
  /** Where its set file is; null: the metadata is on the legs. */
  readonly metadataDir: string | null;
  /** See `DeviceDefinition`. */
  readonly restart?: false | undefined;
  /** Left out: as the device's record has it. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
}

/** @throws ControlError bad-leg, would-lose-data, and what opening refuses; nothing is open then */
export async function openMirror(
  paths: readonly string[],
  options: AssembleOptions,
  context: DeviceContext,
): Promise<OpenedMirror> {
  if (options.metadataDir !== null && suspendsOnPeerLoss(options)) {
    throw new ControlError('bad-argument', PEER_LOSS_UNSUPPORTED_MESSAGE);
  }
  await checkNoDuplicateLegs(paths);
  await context.stack.colocate(paths, null);
  const legs = await OpenLegs.open(paths, { ...buildOpenOptions(options, context), cache: {} });
  try {
    return { legs, plan: await planFromMetadata(paths, options, legs), paths, options };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

function suspendsOnPeerLoss({ onPeerLoss = 'continue' }: AssembleOptions): boolean {
  return onPeerLoss !== 'continue';
}

function buildOpenOptions(
  options: AssembleOptions,
  { environment, stack }: DeviceContext,
): OpenLegsOptions {
  return {
    ...environment,
    // Its metadata has the name: `setHolder` tells it.
    upper: '',
    stack,
    readOnly: false,
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    skipUnusable: options.force,
    // Nothing is written without it. Otherwise an address that does not answer may be a slip.
    mayBeUnreachable: suspendsOnPeerLoss(options),
  };
}

/** @throws ControlError no-leg, bad-leg, would-lose-data */
async function planFromMetadata(
  paths: readonly string[],
  { force, metadataDir }: AssembleOptions,
  legs: OpenLegs,
): Promise<MirrorPlan> {
  if (metadataDir !== null) {
    return planExternalMirror(
      await findExternalMirror(paths, metadataDir, legs, force),
      metadataDir,
      legs,
    );
  }
  const blocks = legs.getBlockDevices(paths);
  if (blocks.size === 0) {
    throw new ControlError(
      'no-leg',
      `no usable leg was found: ${[...legs.missing.values()].join('; ')}`,
    );
  }
  const plan = await planNativeMirror(blocks, { setUuid: null, record: null });
  const [foreignLeg] = listExcludedInputs(plan);
  if (foreignLeg !== undefined && !force) {
    const { path, reason } = foreignLeg;
    throw new ControlError(
      'would-lose-data',
      `cannot use leg ${path}: ${reason}. To assemble without it, use --force`,
    );
  }
  return plan;
}

/**
 * The legs of the set are this host's from now on; what they say then.
 * @throws ControlError taken-over: another host has been faster; as `openMirror`
 */
async function takeOver({ legs, plan, paths, options }: OpenedMirror): Promise<MirrorPlan> {
  if (!paths.some(isLegUri)) return plan;
  for (const { path, reason } of listExcludedInputs(plan)) {
    await legs.closeOne(path);
    legs.missing.set(path, reason);
  }
  await legs.takeOverAndReopen();
  return planFromMetadata(paths, options, legs);
}

/**
 * Exports that were named and cannot be reached are the legs that the set misses: by their names, or as only one is
 * left of each. Hosts may have different names for one export; when it is back, its metadata must prove it.
 */
function matchUnreachableLegs(plan: MirrorPlan, unreachable: readonly string[]): MirrorPlan {
  const missing = plan.legs.filter(({ state }) => state === 'missing');
  const uriByLeg = new Map(
    missing.map((leg) => [leg, unreachable.find((uri) => matchesLegName(leg.path, uri))]),
  );
  const [leg, ...moreLegs] = missing.filter((item) => uriByLeg.get(item) === undefined);
  const [uri, ...moreUris] = unreachable.filter((item) => ![...uriByLeg.values()].includes(item));
  if (leg !== undefined && moreLegs.length + moreUris.length === 0) uriByLeg.set(leg, uri);
  return {
    ...plan,
    legs: plan.legs.map((item) => ({ ...item, path: uriByLeg.get(item) ?? item.path })),
  };
}

/** The set that the folder knows of these legs; those it does not have are let go, by `force`. @throws ControlError */
async function findExternalMirror(
  paths: readonly string[],
  metadataDir: string,
  legs: OpenLegs,
  force: boolean,
): Promise<Superblock> {
  const superblock = findMirrorInDir(metadataDir, paths);
  if (superblock === null) {
    const names = `${paths.join(', ')}. With external metadata, specify each leg by its original path`;
    throw new ControlError('bad-leg', `${metadataDir} contains no mirror state file for ${names}`);
  }
  const mirrorLegs = filterMirrorLegs(superblock, paths);
  const foreignLegs = paths.filter((path) => !mirrorLegs.includes(path));
  const [foreignLeg] = foreignLegs;
  if (foreignLeg !== undefined && !force) {
    const reason = `does not belong to mirror ${superblock.mirrorName}. To assemble without it, use --force`;
    throw new ControlError('would-lose-data', `leg ${foreignLeg} ${reason}`);
  }
  for (const path of foreignLegs) {
    await legs.closeOne(path);
    legs.missing.set(path, `does not belong to mirror ${superblock.mirrorName}`);
  }
  return superblock;
}

/** Legs that were named and are none of the set, or cannot be told to be. */
function listExcludedLegs(legs: OpenLegs, plan: MirrorPlan): readonly string[] {
  const foreignLegs = listExcludedInputs(plan).map(({ path }) => path);
  const damaged = [...legs.missing.keys()].filter(
    (path) => !plan.legs.some((leg) => leg.path === path),
  );
  return [...foreignLegs, ...damaged];
}

/**
 * The set becomes a device of this name. `record`: the daemon knows it, but could not start it: what it
 * remembers holds, also against legs that are older than that.
 * @throws ControlError nothing has changed, and nothing is open then
 */
export async function assembleDevice(
  name: string,
  opened: OpenedMirror,
  record: DeviceRecord | null,
  context: DeviceContext,
): Promise<AssembleResult> {
  const { legs, paths, options } = opened;
  const { metadataDir, restart, onPeerLoss } = options;
  try {
    const unreachable = paths.filter((path) => isRemoteLeg(path) && legs.missing.has(path));
    const foundPlan = await takeOver(opened);
    if (record !== null) legs.externallyWritten = await findExternallyWritten(legs, record);
    const known =
      record === null
        ? null
        : {
            setUuid: record.setUuid,
            record: record.mirror,
            externallyWritten: legs.externallyWritten,
          };
    const blocks = legs.getBlockDevices(foundPlan.paths);
    // Its set file is what this host remembers of it, too.
    const useFoundPlan = known === null || metadataDir !== null;
    const plan = matchUnreachableLegs(
      useFoundPlan ? foundPlan : await planNativeMirror(blocks, known),
      unreachable,
    );
    const leftOut = listExcludedLegs(legs, plan);
    legs.setHolder(name);
    await reconcileLegsWithPlan(legs, plan, record);
    // An operator has named them: they come back by themselves.
    for (const path of unreachable) legs.keys.delete(path);
    const table = [formatPlanTable(plan, metadataDir)];
    // The next start must hear of it when legs have moved, or their servers know this host by another number.
    const hasSameLegs = table[0] === record?.table[0] && !paths.some(isLegUri);
    const isRecordCurrent =
      hasSameLegs && (onPeerLoss ?? record?.onPeerLoss) === record?.onPeerLoss;
    const definition: DeviceDefinition = {
      name,
      source: record?.source ?? 'create',
      table,
      readOnly: record?.readOnly ?? false,
      ...normalizeMirrorPolicy({ ...record, onPeerLoss: onPeerLoss ?? record?.onPeerLoss }),
      cache: record?.cache ?? {},
      blockBytes: record?.blockBytes,
      restart,
      setUuid: plan.assembly.authoritative.mirrorUuid,
    };
    const persistMode = record === null ? 'new' : isRecordCurrent ? 'known' : 'needed';
    const startOptions = { plan, log: null, thread: null, persistMode } as const;
    return { device: await activateDevice(definition, legs, context, startOptions), leftOut };
  } catch (error) {
    await legs.close();
    throw error;
  }
}
