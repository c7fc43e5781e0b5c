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
import type { OnPeerLoss } from '../../../core/control/on-peer-loss.ts';
import {
  checkOptions,
  type GivenOptions,
  mergeOptions,
  resolveOptions,
  withDefaults,
} from '../../../core/control/options.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { matchesLegName } from '../../../core/mirror/format/superblock.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import type { Writer } from '../../../core/nbd/writer.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import { OpenError } from '../../host/files/open-error.ts';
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
import { checkNoAbsentSource, listExcludedInputs, planToSpec } from '../start-plan/plan.ts';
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
  /** Start even without a leg that may have newer data. See `checkUnrecordedStart`. */
  readonly degraded?: boolean | undefined;
  /** The leg whose content becomes the mirror's, even if another program has changed it. */
  readonly adopt?: string | undefined;
  /** False to accept metadata however much memory it needs. */
  readonly limitsMemory?: boolean | undefined;
  /** The writer epoch with which to claim the legs. See `OpenLegsOptions.epoch`. */
  readonly epoch?: number | undefined;
  /** The identity with which to claim the legs. The default is a new one. */
  readonly writer?: Writer | undefined;
  /**
   * True if the previous host has vouched for the legs. A leg without the mirror's superblock then counts
   * as absent, so that it is re-added automatically, and not as a foreign device.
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
    purpose: { kind: 'assemble' },
    epoch: options.epoch,
    writer: options.writer,
    lostHost: options.lostHost,
  });
  try {
    const plan = await planPresentLegs({ legs, paths, options }, null);
    checkOverrides(options, matchAbsentLegs(plan, [...legs.suspects.keys()]));
    return { legs, plan, paths, options };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

/**
 * Plans the assembly from the legs that are neither absent nor unusable, and checks that the mirror may
 * start without the others. Call this again after a further leg has failed.
 * @throws ControlError as `openMirror`
 */
export async function planPresentLegs(
  named: Omit<OpenedMirror, 'plan'>,
  record: DeviceRecord | null,
): Promise<ProposedPlan> {
  const { legs, paths, options } = named;
  const plan = await legs
    .readFromUsableLegs(() => planNamedLegs(paths, legs, options, record))
    .catch((error: unknown) => {
      const [absent] = listUnexcusedLegs(named);
      throw absent === undefined ? error : explainAbsentLeg(absent[1], error);
    });
  checkAbsentLegs({ ...named, plan });
  // A move requires all active legs anyway, and must not advise overriding a mark.
  if (!legs.isReadOnly && options.isMove !== true) await checkNotOutdated(plan);
  return plan;
}

/** Returns the absent and unusable legs, except those that `force` skips. A mistyped name is never skipped. */
function listUnexcusedLegs({
  legs,
  options,
}: Pick<OpenedMirror, 'legs' | 'options'>): readonly (readonly [string, OpenError])[] {
  return [...legs.suspects].filter(([, { code }]) => !options.force || code === 'missing');
}

/**
 * Checks that the mirror may start without each named leg that is absent or unusable, and that may have
 * newer data than the others. That is harmless if the superblocks already list the leg as inactive, or
 * if the mirror suspends I/O until the leg returns or is confirmed as fenced.
 * @throws ControlError with the error of the first other leg
 */
function checkAbsentLegs(opened: OpenedMirror): void {
  const inactive = opened.plan.legs.filter(
    ({ state, entry }) => state === 'missing' && !isActiveState(entry.state),
  );
  for (const [path, error] of listUnexcusedLegs(opened)) {
    if (inactive.some(({ entry }) => matchesLegName(entry.name, path))) continue;
    if (waitsForLeg(opened, path)) continue;
    const hint = error.code === 'missing' ? '' : '. To assemble without it, use --force';
    throw openErrorToControlError(new OpenError(error.code, error.message + hint));
  }
}

/**
 * Checks that a mirror of which this host has no record may start from the legs that are present. Only the
 * operator can do without an in-sync leg, unless the mirror waits until that leg returns or is fenced.
 * @throws ControlError with code `would-lose-data`
 */
export function checkUnrecordedStart(opened: OpenedMirror): void {
  const { legs, plan, options } = opened;
  if (options.degraded === true || options.force || options.adopt !== undefined) return;
  const planned = matchAbsentLegs(plan, [...legs.suspects.keys()]).legs;
  checkNoAbsentSource(
    planned.filter(({ path }) => !waitsForLeg(opened, path)),
    'add --degraded',
  );
}

/** Returns true if the mirror would suspend its I/O while the leg `path` is absent. */
function waitsForLeg(opened: OpenedMirror, path: string): boolean {
  return isLegUri(path) && !opened.legs.isReadOnly && resolvePeerLossPolicy(opened) !== 'continue';
}

/** Returns the value of `--on-peer-loss` with which the mirror would start. */
export function resolvePeerLossPolicy({ plan, options }: OpenedMirror): OnPeerLoss {
  return withDefaults(resolveOptions({}, getOptionCodes(plan), options.options)).onPeerLoss;
}

/**
 * Returns the error for an assembly that has failed with `error` while a leg was absent or unusable. That
 * leg is the likely cause, but stale legs are named too, because no correction of an address helps them.
 */
function explainAbsentLeg(absent: OpenError, error: unknown): unknown {
  const openError = openErrorToControlError(absent);
  const isStale = error instanceof ControlError && error.refusal?.code === 'only-stale-legs';
  if (!isStale || !(openError instanceof ControlError)) return openError;
  const message = `${openError.message}. The mirror cannot start without that leg: ${error.message}`;
  return new ControlError(openError.code, message, openError.refusal);
}

function listUnusedLegs(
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
    const absentCount = legs.suspects.size;
    await legs.prepareTakeover();
    // A refusal must come before the first claim, which stops the previous host.
    if (legs.suspects.size > absentCount) await planPresentLegs(opened, record);
    await legs.takeOverAndReopen(() => checkAbsentLegs(opened));
  }
  const unused = record === null && !paths.some(isLegUri) ? [plan] : [];
  const read = async (): Promise<ProposedPlan> => unused.pop() ?? planPresentLegs(opened, record);
  return planTrustedLegs('assemble', legs, record, read, options.adopt);
}

/**
 * Matches the URIs that the user specified but that are absent or unusable to the plan's missing
 * legs, and returns a plan in which those legs have the URIs as their paths. URIs are first matched
 * by name. If exactly one URI and one leg then remain, they are matched too, because hosts may use
 * different names for the same export. The export's superblock is verified when the leg is
 * re-added.
 */
function matchAbsentLegs<Plan extends ProposedPlan>(plan: Plan, absent: readonly string[]): Plan {
  const uris = absent.filter(isLegUri);
  const missing = plan.legs.filter(({ state }) => state === 'missing');
  const uriByLeg = new Map(
    missing.map((leg) => [leg, uris.find((uri) => matchesLegName(leg.path, uri))]),
  );
  const [leg, ...moreLegs] = missing.filter((item) => uriByLeg.get(item) === undefined);
  const [uri, ...moreUris] = uris.filter((item) => ![...uriByLeg.values()].includes(item));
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
  const { writeMostly } = options;
  try {
    checkLegStatesKnown(record);
    if (legs.isReadOnly && record !== null) {
      const hint = `To assemble it read-only, first run: dmio remove ${shellQuote(name)}`;
      throw new ControlError('exists', `the mirror is the failed device ${name}. ${hint}`);
    }
    const found = await takeOver(opened, record);
    const lost = options.isMove === true ? listUnusedLegs(paths, legs, found) : [];
    const absent = [...new Set([...legs.suspects.keys(), ...lost])];
    const plan = withWriteMostly(matchAbsentLegs(found, absent), writeMostly);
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
    isWritable: readOnly !== true,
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
