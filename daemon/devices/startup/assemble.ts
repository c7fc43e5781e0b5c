/**
 * Implements `dmio assemble`, which starts an existing mirror from the stored metadata, as `mdadm
 * --assemble` does.
 *
 * Assembling remote legs is also a takeover: their NBD servers stop accepting writes from the host
 * that used them before. The work therefore has two steps. `openMirror` only reads the metadata, so
 * that a refusal does not disturb the other host. `assembleDevice` then takes over the legs and
 * reads the metadata again, because that host may have changed the metadata in between.
 */
import { isDeepStrictEqual } from 'node:util';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import {
  checkOptions,
  type GivenOptions,
  mergeOptions,
  resolveOptions,
  withDefaults,
} from '../../../core/control/options.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { matchesLegName } from '../../../core/mirror/format/superblock.ts';
import type { Writer } from '../../../core/nbd/writer.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import type { OpenError } from '../../host/files/open-error.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { LegTimeouts } from '../../legs/timeouts.ts';
import {
  type MirrorPlan,
  type ProposedPlan,
  getOptionCodes,
} from '../../engine/running-device/mirror-plan.ts';
import {
  checkLegStatesKnown,
  type DeviceDefinition,
  type DeviceRecord,
} from '../../state/device-record.ts';
import type { DeviceContext } from '../context.ts';
import type { Device } from '../device.ts';
import { planNamedLegs, planTrustedLegs } from '../start-plan/load.ts';
import { listExcludedInputs, planToSpec } from '../start-plan/plan.ts';
import { activateDevice } from './activate.ts';
import { checkNotOutdated } from './outdated-legs.ts';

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
  readonly plan: ProposedPlan;
  /** The legs as the user specified them. */
  readonly paths: readonly string[];
  readonly options: AssembleOptions;
}

export interface AssembleOptions extends AssembleOverrides {
  /**
   * Exclude legs that are damaged or do not belong to the mirror, instead of refusing to assemble.
   */
  readonly force: boolean;
  /** The leg whose content becomes the mirror's, even if another program has changed it. */
  readonly adopt?: string | undefined;
  /** False to accept metadata however much memory it needs. */
  readonly limitsMemory?: boolean | undefined;
  /** False if the daemon must not start the device again when the daemon itself restarts. */
  readonly restart?: false | undefined;
  /** The writer epoch with which to claim the legs. See `OpenLegsOptions.epoch`. */
  readonly epoch?: number | undefined;
  /** The identity with which to claim the legs. The default is a new one. */
  readonly writer?: Writer | undefined;
  /**
   * True if the previous host has vouched for the legs. A leg that cannot be used then counts as
   * unreachable, so that it is re-added automatically, and not as a foreign device.
   */
  readonly isMove?: boolean;
  /** See `OpenLegsOptions.lostHost`. */
  readonly lostHost?: string | undefined;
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
  const readOnly = options.readOnly === true;
  const timeouts = new LegTimeouts(options.options?.legTimeout);
  await checkNoDuplicateLegs(await timeouts.filterResponsive(paths));
  const legs = await OpenLegs.open(paths, {
    ...context.environment,
    // The name may come from the metadata, which has not been read yet.
    device: '',
    readOnly,
    cache: options.options?.cache ?? [],
    timeouts,
    purpose: { kind: 'assemble', force: options.force },
    epoch: options.epoch,
    writer: options.writer,
    lostHost: options.lostHost,
  });
  const [unreachable] = legs.suspects.values();
  try {
    const plan = await planNamedLegs(paths, legs, options, null).catch((error: unknown) => {
      throw unreachable === undefined ? error : explainMissingLeg(unreachable, error);
    });
    // An unreachable leg may be a mistyped address. Tolerate such a leg only if the peer-loss
    // policy suspends writes until the leg is reachable.
    const { onPeerLoss } = withDefaults(resolveOptions({}, getOptionCodes(plan), options.options));
    if (onPeerLoss === 'continue' && unreachable !== undefined)
      throw openErrorToControlError(unreachable);
    checkOverrides(options, matchUnreachableLegs(plan, listUnreachableLegs(paths, legs)));
    // A move requires all active legs anyway, and must not advise overriding a mark.
    if (!readOnly && options.isMove !== true) await checkNotOutdated(plan);
    return { legs, plan, paths, options };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

/**
 * Returns the error for an assembly that has failed with `error` while a leg was unreachable. That leg
 * is the likely cause, but stale legs are named too, because no correction of an address helps them.
 */
function explainMissingLeg(unreachable: OpenError, error: unknown): unknown {
  const openError = openErrorToControlError(unreachable);
  const isStale = error instanceof ControlError && error.refusal?.code === 'only-stale-legs';
  if (!isStale || !(openError instanceof ControlError)) return openError;
  const message = `${openError.message}. The mirror cannot start without that leg: ${error.message}`;
  return new ControlError(openError.code, message, openError.refusal);
}

function listUnreachableLegs(paths: readonly string[], legs: OpenLegs): readonly string[] {
  return paths.filter((path) => isLegUri(path) && legs.missing.has(path));
}

function listUnusableLegs(
  paths: readonly string[],
  legs: OpenLegs,
  plan: MirrorPlan,
): readonly string[] {
  const excluded = listExcludedInputs(plan).map(({ path }) => path);
  return paths.filter((path) => legs.missing.has(path) || excluded.includes(path));
}

/**
 * Takes over the mirror's remote legs unless the mirror is read-only, and returns a plan from their
 * current metadata, checked against `record` if there is one. Legs that the first plan excludes are
 * closed so that they are not taken over.
 * @throws ControlError with code `taken-over` if another host took over the legs first, or any
 *   error of `openMirror`
 */
async function takeOver(opened: OpenedMirror, record: DeviceRecord | null): Promise<MirrorPlan> {
  const { legs, plan, paths, options } = opened;
  if (paths.some(isLegUri) && !legs.isReadOnly) {
    for (const { path, reason } of listExcludedInputs(plan)) await legs.markMissing(path, reason);
    await legs.takeOverAndReopen();
  }
  const unused = record === null && !paths.some(isLegUri) ? [plan] : [];
  const read = async (): Promise<ProposedPlan> =>
    unused.pop() ?? planNamedLegs(paths, legs, options, record);
  return planTrustedLegs('assemble', legs, record, read, options.adopt);
}

/**
 * Matches the URIs that the user specified but that could not be reached to the plan's missing
 * legs, and returns a plan in which those legs have the URIs as their paths. URIs are first matched
 * by name. If exactly one URI and one leg then remain, they are matched too, because hosts may use
 * different names for the same export. The export's superblock is verified when the leg is
 * re-added.
 */
function matchUnreachableLegs<Plan extends ProposedPlan>(
  plan: Plan,
  unreachable: readonly string[],
): Plan {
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
 * @param predecessor a disconnected forwarder, whose export and clients the mirror inherits
 * @throws ControlError if the mirror cannot start. All legs are then closed.
 */
export async function assembleDevice(
  name: string,
  opened: OpenedMirror,
  record: DeviceRecord | null,
  context: DeviceContext,
  predecessor?: Device,
): Promise<AssembleResult> {
  const { legs, paths, options } = opened;
  const { restart, writeMostly } = options;
  try {
    checkLegStatesKnown(record);
    if (legs.isReadOnly && record !== null) {
      const hint = `To assemble it read-only, first run: dmio remove ${shellQuote(name)}`;
      throw new ControlError('exists', `the mirror is the failed device ${name}. ${hint}`);
    }
    const unreachable = listUnreachableLegs(paths, legs);
    const found = await takeOver(opened, record);
    const lost = options.isMove === true ? listUnusableLegs(paths, legs, found) : [];
    const absent = [...new Set([...unreachable, ...lost])];
    const plan = withWriteMostly(matchUnreachableLegs(found, absent), writeMostly);
    const leftOut = listExcludedLegs(legs, plan);
    const spec = planToSpec(plan);
    // The record must be rewritten if legs have moved, an option is overridden, the record is marked
    // as taken over, or a takeover has raised the writer epoch (the number by which the legs'
    // servers recognize the current host).
    const hasSameLegs = isDeepStrictEqual(spec, record?.spec) && !paths.some(isLegUri);
    const overrides = mergeOptions(options.options);
    const isRecordCurrent =
      hasSameLegs && record?.takenOver === undefined && Object.keys(overrides).length === 0;
    const definition: DeviceDefinition = {
      name,
      spec,
      readOnly: legs.isReadOnly,
      options: resolveOptions(record?.options ?? {}, getOptionCodes(plan), overrides),
      blockBytes: record?.blockBytes,
      restart,
      mirrorUuid: plan.assembly.authoritative.mirrorUuid,
    };
    const persistMode = record === null ? 'new' : isRecordCurrent ? 'optional' : 'required';
    const activation = {
      definition,
      legs,
      plan,
      record,
      predecessor,
      confirmedLegs: paths.filter((path) => legs.missing.has(path) || lost.includes(path)),
    };
    return { device: await activateDevice({ ...activation, persistMode }, context), leftOut };
  } catch (error) {
    await legs.close();
    await legs.undoClaims();
    throw error;
  }
}

interface AssembleOverrides {
  readonly options?: GivenOptions | undefined;
  /** Replaces the set of write-mostly legs. */
  readonly writeMostly?: readonly string[] | undefined;
  readonly readOnly?: boolean | undefined;
}

function checkOverrides(overrides: AssembleOverrides, plan: ProposedPlan): void {
  const { options = {}, writeMostly, readOnly } = overrides;
  const legs = plan.legs.map(({ path }) => path);
  const unknownLeg = writeMostly?.find((leg) => !legs.includes(leg));
  if (unknownLeg !== undefined)
    throw new ControlError('bad-argument', `write-mostly ${unknownLeg}: not a leg of the mirror`);
  checkOptions(options, {
    isMirror: true,
    isWritableMirror: readOnly !== true,
    hasChecksums: plan.assembly.authoritative.hasChecksums,
    legs,
    slots: plan.legs.map(({ slot }) => slot),
    regionBytes: sectorsToBytes(plan.assembly.authoritative.regionSectors),
  });
}

function withWriteMostly(plan: MirrorPlan, paths?: readonly string[]): MirrorPlan {
  if (paths === undefined) return plan;
  const legs = plan.legs.map((leg) => ({ ...leg, writeMostly: paths.includes(leg.path) }));
  return { ...plan, legs };
}
