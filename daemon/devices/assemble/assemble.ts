/**
 * Implements `dmio assemble`, which starts an existing mirror from the stored metadata, as `mdadm
 * --assemble` does.
 *
 * Assembling remote legs is also a takeover: their NBD servers stop accepting writes from the host
 * that used them before. The work therefore has two steps. `openMirror` only reads the metadata, so
 * that a refusal does not disturb the other host. `assembleDevice` then takes over the legs and
 * reads the metadata again, because that host may have changed the metadata in between.
 *
 * A plan (plan.ts) holds the initial state of each leg. The device record is the JSON file from
 * which the daemon restarts a device. The peer-loss policy decides whether a mirror continues or
 * suspends I/O when it loses a remote leg.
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
  /**
   * The specified legs that were excluded because they are damaged or do not belong to the mirror.
   */
  readonly leftOut: readonly string[];
}

/** The open legs of a mirror and the plan derived from the stored metadata, before any takeover. */
export interface OpenedMirror {
  readonly legs: OpenLegs;
  readonly plan: MirrorPlan;
  /** The legs as the user specified them. */
  readonly paths: readonly string[];
  readonly options: AssembleOptions;
}

export interface AssembleOptions {
  /**
   * Exclude legs that are damaged or do not belong to the mirror, instead of refusing to assemble.
   */
  readonly force: boolean;
  /** The directory with the mirror's external metadata, or null if the metadata is on the legs. */
  readonly metadataDir: string | null;
  /** False if the daemon must not start the device again when the daemon itself restarts. */
  readonly restart?: false | undefined;
  /** The peer-loss policy. If omitted, the policy in the device record applies. */
  readonly onPeerLoss?: OnPeerLoss | undefined;
}

/**
 * Opens the legs and plans the assembly, without taking the legs over.
 * @throws ControlError with code `bad-leg` or `would-lose-data`, or any error from opening a leg.
 *   All legs are then closed.
 */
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

/** Returns true if the options explicitly select a peer-loss policy that suspends I/O. */
function suspendsOnPeerLoss({ onPeerLoss = 'continue' }: AssembleOptions): boolean {
  return onPeerLoss !== 'continue';
}

/**
 * Returns the options for opening existing legs for writing. With `force`, unusable legs are
 * skipped.
 */
function buildOpenOptions(
  options: AssembleOptions,
  { environment, stack }: DeviceContext,
): OpenLegsOptions {
  return {
    ...environment,
    // Leave the device name empty, because it may come from the metadata, which has not been read
    // yet. `assembleDevice` fills in the name later.
    upper: '',
    stack,
    readOnly: false,
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    skipUnusable: options.force,
    // An unreachable leg may be a mistyped address. Tolerate such a leg only if the peer-loss
    // policy suspends writes until the leg is reachable.
    mayBeUnreachable: suspendsOnPeerLoss(options),
  };
}

/**
 * Reads the metadata on the legs or in the external directory, and returns the plan. A leg that
 * does not belong to the mirror is refused, or excluded with `force`. With external metadata, also
 * opens and locks the mirror state file, which holds that metadata.
 * @throws ControlError with code `no-leg`, `bad-leg` or `would-lose-data`
 */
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
  const plan = await planNativeMirror(blocks, {
    setUuid: null,
    record: null,
    limitsMemory: !force,
  });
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
 * Takes over the mirror's remote legs and `dm:NAME` legs (other devices of this daemon), and
 * returns a new plan from their current metadata. Legs that the plan excludes are closed first so
 * that they are not taken over. If all legs are local paths, does nothing and returns the existing
 * plan.
 * @throws ControlError with code `taken-over` if another host took over the legs first, or any
 *   error of `openMirror`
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
 * Matches the URIs that the user specified but that could not be reached to the plan's missing
 * legs, and returns a plan in which those legs have the URIs as their paths. URIs are first matched
 * by name. If exactly one URI and one leg then remain, they are matched too, because hosts may use
 * different names for the same export. The export's superblock is verified when the leg is
 * re-added.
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

/**
 * Returns the superblock that the external metadata directory has for these legs. With `force`,
 * closes the legs that the superblock does not list.
 * @throws ControlError with code `bad-leg` if no mirror is found; with code `would-lose-data` if a
 *   leg is not listed and `force` is false
 */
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

/**
 * Returns the specified legs that belong to no leg of the plan, including those that could not be
 * opened.
 */
function listExcludedLegs(legs: OpenLegs, plan: MirrorPlan): readonly string[] {
  const foreignLegs = listExcludedInputs(plan).map(({ path }) => path);
  const damaged = [...legs.missing.keys()].filter(
    (path) => !plan.legs.some((leg) => leg.path === path),
  );
  return [...foreignLegs, ...damaged];
}

/**
 * Takes over the legs and starts the mirror as device `name`.
 * @param record the device record if this daemon already knows the mirror but is not running it,
 *   and otherwise null. The record's options are kept. Legs whose superblocks are older than the
 *   recorded leg states are refused.
 * @throws ControlError if the mirror cannot start. All legs are then closed.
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
    // If the mirror has a device record, plan again to check the legs against that record. Skip
    // this with external metadata, because the first plan already used the recorded leg states.
    const useFoundPlan = known === null || metadataDir !== null;
    const plan = matchUnreachableLegs(
      useFoundPlan ? foundPlan : await planNativeMirror(blocks, known),
      unreachable,
    );
    const leftOut = listExcludedLegs(legs, plan);
    legs.setHolder(name);
    await reconcileLegsWithPlan(legs, plan, record);
    // A missing leg that is known only from a superblock is marked as "unconfirmed" in `legs.keys`,
    // which blocks an automatic re-add. The operator has specified these legs, so remove the mark.
    for (const path of unreachable) legs.keys.delete(path);
    const table = [formatPlanTable(plan, metadataDir)];
    // The record must be rewritten if legs have moved, the peer-loss policy has changed, or a
    // takeover has raised the writer epoch (the number by which the legs' servers recognize the
    // current host).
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
    const persistMode = record === null ? 'new' : isRecordCurrent ? 'optional' : 'required';
    const startOptions = { plan, log: null, thread: null, persistMode } as const;
    return { device: await activateDevice(definition, legs, context, startOptions), leftOut };
  } catch (error) {
    await legs.close();
    throw error;
  }
}
