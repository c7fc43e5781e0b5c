/**
 * Creates a device from a request (spec.ts) that comes from `dmio create`, `dmio serve` or the
 * config file.
 *
 * The legs (backing stores) are opened or created, checked for existing data, and given metadata.
 * assemble/activate.ts then starts the device. If the legs already belong to a mirror, the request
 * may start ("adopt") that mirror instead. On failure, created files are deleted and overwritten
 * sectors are restored.
 *
 * A mirror keeps the dirty bits in one of four places:
 *
 * - the native log: superblocks and bitmaps at the end of each leg
 * - the native log with external metadata: a mirror state file in a directory (`external:DIR`)
 * - the `disk` log: a separate log device in the format of the kernel's dm-mirror
 * - the `core` log: memory only
 *
 * In this file, a "plan" holds the initial state of each leg of a mirror (assemble/plan.ts), and
 * `marked` lists the legs that already contain dmiod metadata. A request's content policy says how
 * to treat existing data on the legs. The policy 'accept' allows such data, and normally comes from
 * `--force`.
 */
import { randomUUID } from 'node:crypto';
import { resolve } from 'node:path';
import { sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { Log } from '../../../core/base/ports.ts';
import { normalizeMirrorPolicy, type DeviceDefinition } from '../../state/device-record.ts';
import { describeError } from '../../os/system-error.ts';
import { eraseLegMetadata } from '../../legs/metadata.ts';
import {
  adoptMirror,
  computeLegFileBytes,
  createNativeMirror,
  adoptsExistingMirror,
  isNativeRequest,
  withDefaultChecksums,
  inferLogType,
  type NativeSetup,
} from './write-metadata.ts';
import { planNewMirror, planFromLegStates, formatPlanTable } from '../assemble/plan.ts';
import type { Device } from '../device.ts';
import {
  eraseLogLegStates,
  parseDiskLogMirror,
  loadDiskLog,
  computeLogFileBytes,
  NO_LOG,
  checkLogFitsState,
  initializeDiskLog,
} from '../../runtime/dm-log.ts';
import { checkRegionCount } from '../../table/geometry.ts';
import { getRecordedLegSizes } from '../checks/grown-legs.ts';
import { SectorUndoLog } from '../../legs/undo-log.ts';
import {
  DIFFERENT_LEG_REMEDY,
  probeOrFail,
  checkCopiesOrBlank,
  checkNoSignature,
} from '../../legs/content.ts';
import { OpenLegs, type LogSizeFn } from '../../legs/open-legs.ts';
import { refuseTruncation } from './kept-data.ts';
import { validateSyncSource, type NewLegsInfo } from './check-source.ts';
import {
  checkTableMatchesMetadata,
  toReadOnlyPlan,
  isReadOnlyMirror,
  planReadOnlyMirror,
} from '../assemble/read-only.ts';
import { checkRequestNotStale } from '../checks/ownership.ts';
import {
  parseCacheSettings,
  checkLegTimeouts,
  checkDeviceRequest,
  getSpecMetadataDir,
  formatLinearTable,
  parseLogDevice,
  formatMirrorTable,
  listSpecPaths,
  chooseRegionSectors,
} from './spec.ts';
import type { DeviceRequest } from './spec.ts';
import { dryRunTable } from '../assemble/start-runtime.ts';
import {
  isMirrorTable,
  listLegPaths,
  splitTableLines,
  findLogPath,
  validateNotSingleLeg,
  listTablePaths,
  parseTableText,
} from '../../table/table.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { DeviceContext } from '../context.ts';
import { reconcileLegsWithPlan, toDirtyLogOptions, activateDevice } from '../assemble/activate.ts';
import {
  findLegsWithMetadata,
  checkNoForeignMetadata,
  type LegWithMetadata,
} from '../checks/foreign-metadata.ts';
import {
  removeReplacedStateFiles,
  planExternalMirror,
  throwExistingMirror,
  findMirrorInDir,
} from '../assemble/external-metadata.ts';

export interface CreateResult {
  readonly device: Device;
  /** The paths of the leg files that did not exist before. */
  readonly createdLegs: readonly string[];
}

/**
 * Creates and starts a device, or starts the existing mirror on the legs if the request allows
 * that. A new mirror also takes over its remote legs from any other host, and erases the metadata
 * of other mirrors from the legs.
 * @throws ControlError if the request is invalid, would destroy data, or fails. Created files are
 *   then deleted and overwritten sectors restored, but an existing file may remain extended.
 */
export async function createDevice(
  requested: DeviceRequest,
  context: DeviceContext,
): Promise<CreateResult> {
  checkDeviceRequest(requested);
  if (isReadOnlyMirror(requested)) return createReadOnlyMirror(requested, context);
  const sourceError = await validateSyncSource(requested);
  const metadataDir = getSpecMetadataDir(requested);
  // `sourceError` says that a new mirror must not be created from these legs. Do not throw yet if
  // there may be metadata, on the legs or in a directory, because the request may then adopt an
  // existing mirror instead.
  if (sourceError !== undefined && !isNativeRequest(requested) && metadataDir === null)
    throw sourceError;
  const legs = await openRequestedLegs(requested, context);
  try {
    const externalPlan =
      metadataDir === null ? null : await planExistingExternal(requested, metadataDir, legs);
    if (sourceError !== undefined && metadataDir !== null && externalPlan === null)
      throw sourceError;
    const marked = await findLegsWithMetadata(
      legs,
      listSpecPaths(requested),
      getRecordedLegSizes(context.store),
    );
    const request = withDefaultChecksums(inferLogType(requested, marked), marked);
    // Treat the legs as identical if they were all just created, because they then contain only
    // zeros.
    const areCreated = listSpecPaths(request).every((path) => legs.created.includes(path));
    const areEqual = areCreated || (request.mirror !== undefined && request.assumeClean);
    checkLegTimeouts(request, listSpecPaths(request));
    if (!adoptsExistingMirror(request, marked) && externalPlan === null) {
      checkNotSingleLeg(request);
      checkRequestNotStale(request, legs, context.store);
    }
    const nativeSetup = await setUpNativeMetadata(
      request,
      legs,
      { allCreated: areCreated, sourceError },
      marked,
    );
    const undoLog = new SectorUndoLog();
    try {
      const creation = { request, legs, marked, areEqual, metadataDir, externalPlan, nativeSetup };
      const device = await buildAndActivate(creation, undoLog, context);
      return { device, createdLegs: [...legs.created] };
    } catch (error) {
      await undoLog.restore();
      await nativeSetup?.undo();
      throw error;
    }
  } catch (error) {
    await legs.rollBack();
    throw error;
  }
}

/** What `createDevice` has found out about the requested legs. */
interface Creation {
  readonly request: DeviceRequest;
  readonly legs: OpenLegs;
  /** The legs that already carry dmiod metadata. */
  readonly marked: readonly LegWithMetadata[];
  /** True if the legs are known or declared to be identical, so that no initial resync is needed. */
  readonly areEqual: boolean;
  /** The directory for external metadata, or null if the mirror does not use one. */
  readonly metadataDir: string | null;
  /** How to start a mirror that already exists in that directory, or null if there is none. */
  readonly externalPlan: MirrorPlan | null;
  /** The result of writing or adopting metadata on the legs, or null if they hold no metadata. */
  readonly nativeSetup: NativeSetup | null;
}

/**
 * Builds the table, refuses legs whose data would be lost, takes over remote legs, initializes a
 * disk log if there is one, and starts the device. Sectors that are overwritten on the way are
 * saved in `undoLog`, which the caller must restore if this function throws.
 */
async function buildAndActivate(
  { request, legs, marked, areEqual, metadataDir, externalPlan, nativeSetup }: Creation,
  undoLog: SectorUndoLog,
  context: DeviceContext,
): Promise<Device> {
  const existingPlan = nativeSetup?.plan ?? externalPlan;
  const table =
    existingPlan === null
      ? await buildTableText(request, legs)
      : formatPlanTable(existingPlan, metadataDir);
  const log = parseDiskLogMirror(table);
  const rule = request.table === undefined ? 'new' : 'from-table';
  const isForced = request.content.kind === 'accept' && request.source !== 'config';
  const found = log === undefined ? NO_LOG : await loadDiskLog(log, legs, rule, isForced);
  const plan = existingPlan ?? planWithoutMetadata(request, table, areEqual, found.record);
  const definition = buildDeviceDefinition(request, table, plan);
  // Apply the content policy only if no leg states were found, because stored states are better
  // evidence than the data on the legs. `found.record` holds the states from the `disk` log device,
  // where a daemon without a state directory stores them.
  const hasNoHistory = existingPlan === null && found.record === null && plan !== null;
  if (hasNoHistory) await checkLegContent(request, legs, listLegPaths(table), marked);
  if (found.record !== null) await refuseContentOfAddedLegs(request, legs, found.record);
  const isShrinking = log !== undefined && log.sectors < (found.recordedSectors ?? 0);
  if (hasNoHistory || isShrinking) await refuseTruncation(request, legs, table, marked);
  if (nativeSetup === null && plan !== null) await legs.takeOver();
  // If a new mirror reuses legs of another mirror, which the checks above have allowed, erase the
  // other mirror's metadata. Do a dry run first to ensure that the table is valid.
  if (hasNoHistory && marked.length > 0) {
    dryRunTable(definition, legs, plan, context.environment);
    await undoLog.saveSuperblocks(marked);
    await eraseLegMetadata(marked);
  }
  if (log !== undefined) {
    if (context.store === null) checkLogFitsState(log, legs);
    if (found.record === null) await eraseLogLegStates(log, legs, undoLog);
    await initializeDiskLog(log, legs, found, undoLog);
  }
  if (plan !== null) await reconcileLegsWithPlan(legs, plan, null);
  const startOptions = { plan, log: found.bytes, thread: null, persistMode: 'new' } as const;
  const device = await activateDevice(definition, legs, context, startOptions);
  // If the daemon has a state directory, erase the leg states on the log device. The state
  // directory stores them from now on, so that copy would become outdated.
  if (log !== undefined && context.store !== null) await eraseLogLegStates(log, legs);
  if (metadataDir !== null)
    await removeReplacedStateFiles(metadataDir, listLegPaths(table), definition.setUuid);
  await recreateLegs(device, nativeSetup?.legsToRecreate ?? [], context.environment.log);
  return device;
}

/**
 * Starts a mirror without writing to its legs (assemble/read-only.ts). Existing superblocks decide
 * which legs are read. Without superblocks, only the first leg is read, unless the legs are
 * declared identical.
 */
async function createReadOnlyMirror(
  request: DeviceRequest,
  context: DeviceContext,
): Promise<CreateResult> {
  const paths = listSpecPaths(request);
  const legs = await openRequestedLegs({ ...request, createHint: '' }, context);
  try {
    const found = await planReadOnlyMirror(paths, legs, randomUUID());
    if (found === null) checkRequestNotStale(request, legs, context.store);
    const requested = { ...request, log: 'core' };
    const table =
      found === null || request.table !== undefined
        ? await buildTableText(requested, legs)
        : formatMirrorTable(requested, found.assembly.authoritative.dataSectors);
    if (found !== null) checkTableMatchesMetadata(table, found);
    const areEqual = request.mirror !== undefined && request.assumeClean;
    const fallbackPlan = planWithoutMetadata(requested, table, areEqual, null);
    const plan = found ?? (fallbackPlan && toReadOnlyPlan(fallbackPlan));
    const startOptions = { plan, log: null, thread: null, persistMode: 'new' } as const;
    const device = await activateDevice(
      buildDeviceDefinition(requested, table, plan),
      legs,
      context,
      startOptions,
    );
    return { device, createdLegs: [] };
  } catch (error) {
    await legs.rollBack();
    throw error;
  }
}

function buildDeviceDefinition(
  request: DeviceRequest,
  table: string,
  plan: MirrorPlan | null,
): DeviceDefinition {
  const { name, source, readOnly } = request;
  return {
    name,
    source,
    table: splitTableLines(table),
    readOnly,
    ...normalizeMirrorPolicy(request),
    cache: parseCacheSettings(request.cache, listTablePaths(parseTableText(table))),
    setUuid: plan?.assembly.authoritative.mirrorUuid ?? null,
  };
}

/**
 * Returns the plan for a mirror without superblocks on the legs, or null if the table is not a
 * mirror.
 * @param areEqual the legs of a new mirror are identical, so that all start in sync
 * @param known the leg states that were found on the `disk` log device, or null for a new mirror
 * @throws ControlError if the mirror has too many regions
 */
function planWithoutMetadata(
  { name, writeMostly }: DeviceRequest,
  table: string,
  areEqual: boolean,
  known: SuperblockUpdate | null,
): MirrorPlan | null {
  if (!isMirrorTable(parseTableText(table))) return null;
  checkRegionCount(table);
  if (known === null) return planNewMirror(name, table, areEqual, writeMostly);
  return planFromLegStates(name, table, known, known.seen?.sequence ?? 2);
}

/**
 * Creates and re-adds the missing leg files of an adopted mirror. A failure is only logged, because
 * the mirror can run degraded.
 */
async function recreateLegs(
  device: Device,
  missingLegs: readonly string[],
  log: Log,
): Promise<void> {
  for (const leg of missingLegs) {
    try {
      await device.legManager.reAdd(leg, 'operator', true);
    } catch (error) {
      log.error({ device: device.name, leg, why: describeError(error) }, 'cannot recreate the leg');
    }
  }
}

/**
 * Refuses a mirror table with only one leg, which is usually a mistake. `--force` allows such a
 * table, so that a mirror that was reduced to one leg can be recreated.
 * @throws ControlError with code `bad-table`
 */
function checkNotSingleLeg({ table = '', content, source }: DeviceRequest): void {
  const isForced = content.kind === 'accept' && source !== 'serve';
  const errorText = table === '' || isForced ? undefined : validateNotSingleLeg(table);
  if (errorText === undefined) return;
  const hint = 'to recreate a mirror that has only this leg left, use --force';
  throw new ControlError('bad-table', `${errorText}; ${hint}`);
}

/**
 * Adopts the mirror whose superblocks are on the legs, or checks the content of the legs and writes
 * the metadata of a new mirror. Either way, remote legs are taken over, so that their servers
 * reject the host that used them before. Returns null if the request is not for a mirror with
 * metadata on the legs.
 * @throws ControlError with code `bad-leg` if the request requires an existing mirror and there is
 *   none; with code `would-lose-data`
 */
async function setUpNativeMetadata(
  request: DeviceRequest,
  legs: OpenLegs,
  newLegs: NewLegsInfo,
  marked: readonly LegWithMetadata[],
): Promise<NativeSetup | null> {
  if (!isNativeRequest(request)) return null;
  const paths = listSpecPaths(request);
  const blocks = legs.getBlockDevices(paths);
  if (adoptsExistingMirror(request, marked)) {
    // Validate before the takeover, so that a refusal does not disturb a host that is using the
    // remote legs. After the takeover, read the metadata again, because that host may have changed
    // it.
    const adopted = await adoptMirror(request, legs, blocks, marked);
    if (!paths.some(isLegUri)) return adopted;
    await legs.takeOverAndReopen();
    return adoptMirror(request, legs, legs.getBlockDevices(paths), marked);
  }
  if (request.metadata === 'start') {
    throw new ControlError(
      'bad-leg',
      `leg ${paths[0] ?? ''} has no dmiod superblock. To create a new mirror, use --create --size SIZE`,
    );
  }
  await checkLegContent(request, legs, paths, marked);
  await legs.takeOver();
  return createNativeMirror(request, legs, blocks, marked, newLegs);
}

/**
 * Returns the plan for the existing mirror that `metadataDir` has for these legs, or null if a new
 * mirror is to be created.
 * @throws ControlError with code `would-lose-data` if a new mirror would replace an existing one
 *   without `--force`; with code `bad-leg` if a required mirror is not found
 */
async function planExistingExternal(
  request: DeviceRequest,
  metadataDir: string,
  legs: OpenLegs,
): Promise<MirrorPlan | null> {
  const paths = listSpecPaths(request);
  const superblock = findMirrorInDir(metadataDir, paths);
  if (request.metadata === 'new') {
    if (superblock !== null && request.content.kind !== 'accept')
      throwExistingMirror(superblock, metadataDir, paths);
    return null;
  }
  if (superblock !== null) return planExternalMirror(superblock, metadataDir, legs);
  if (request.metadata === 'start-or-new') return null;
  throw new ControlError(
    'bad-leg',
    `${metadataDir} contains no mirror state file for ${paths.join(', ')}. To ` +
      'create a new mirror, use --create --size SIZE',
  );
}

/**
 * Opens and locks the legs and the log device of a request, and creates missing files if the
 * request allows that.
 */
async function openRequestedLegs(
  request: DeviceRequest,
  { environment, stack }: DeviceContext,
): Promise<OpenLegs> {
  const { mirror, linear, table, sizeBytes, mayCreate } = request;
  const spec = table === undefined ? null : parseTableText(table);
  const log = parseLogDevice(request.log);
  const named = mirror === undefined || log === null ? mirror : [...mirror, log];
  const paths =
    named ?? (linear === undefined ? listTablePaths(spec ?? parseTableText('')) : [linear]);
  const isNewMirror = mirror !== undefined || (spec !== null && isMirrorTable(spec));
  if (isNewMirror) {
    await checkNoDuplicateLegs(paths.map((path) => (isLegUri(path) ? path : resolve(path))));
  }
  await stack.colocate(paths, null);
  const createBytes = mayCreate && sizeBytes !== undefined ? sizeBytes : null;
  const createHint = table === undefined ? request.createHint : '';
  return OpenLegs.open(paths, {
    ...environment,
    upper: request.name,
    stack,
    readOnly: request.readOnly && (!isNewMirror || isReadOnlyMirror(request)),
    cache: parseCacheSettings(request.cache, paths),
    createBytes: createBytes === null ? null : computeLegFileBytes(request, createBytes),
    createHint,
    mayBeMissing: false,
    dirtyLog: toDirtyLogOptions(
      log ?? findLogPath(table ?? ''),
      getNewLogSizer(request),
      createHint,
    ),
  });
}

/**
 * Returns a function that computes the size for a missing log file, or null if the file must
 * already exist. `dmio create --mirror` always initializes the log, so that command may create the
 * file. For other requests, the log may belong to an existing mirror, so the file is created only
 * if leg files may be created too.
 */
function getNewLogSizer(request: DeviceRequest): LogSizeFn | null {
  const { mayCreate, source, sizeBytes, table, regionSizeBytes } = request;
  const isNew = source === 'create' && table === undefined;
  if (!mayCreate || (sizeBytes === undefined && !isNew)) return null;
  return (legs) => {
    const named = parseDiskLogMirror(table ?? '');
    if (named !== undefined) return computeLogFileBytes(named.sectors, named.args.regionSectors);
    const sectors = sectorsFloor(
      sizeBytes ?? Math.min(...legs.listSizes().map(({ bytes }) => bytes)),
    );
    return computeLogFileBytes(sectors, chooseRegionSectors(regionSizeBytes, sectors));
  };
}

/**
 * Applies the request's content policy to the legs of a new mirror. `paths` excludes the log
 * device.
 *
 * - `accept` checks nothing, except that `dmio serve` refuses legs whose data differs from the
 *   first leg's.
 * - `refuse` refuses dmiod metadata and any recognizable signature, such as a filesystem.
 * - `refuse-different` refuses dmiod metadata, and signatures on legs that are not copies of the
 *   first leg.
 *
 * @throws ControlError with code `would-lose-data`
 */
async function checkLegContent(
  request: DeviceRequest,
  legs: OpenLegs,
  paths: readonly string[],
  marked: readonly LegWithMetadata[],
): Promise<void> {
  const { content } = request;
  if (content.kind === 'accept') {
    if (request.source === 'serve') await refuseDifferentContent(request, legs, paths);
    return;
  }
  const [first = '', ...others] = paths;
  const { hint, firstLegHint = hint } = { firstLegHint: undefined, ...content };
  checkNoForeignMetadata(marked, paths, marked[0]?.path === first ? firstLegHint : hint);
  switch (content.kind) {
    case 'refuse':
      // Check the first leg last, so that data that would be overwritten on the other legs is
      // reported before the first leg's data, which is kept.
      await checkNoSignature(legs, others, hint);
      await checkNoSignature(legs, [first], firstLegHint, true);
      return;
    case 'refuse-different':
      await checkCopiesOrBlank(legs, paths, hint);
  }
}

const WIPE_REMEDY =
  'the mirror would overwrite it. If the data is not needed, erase it with wipefs -a';

/**
 * Refuses a leg that is absent from the leg states on the `disk` log device (`record`) and holds
 * recognizable data that differs from an in-sync leg, because a full resync would overwrite that
 * data. `dmio create --force` skips the check.
 * @throws ControlError with code `would-lose-data`
 */
async function refuseContentOfAddedLegs(
  { content, source }: DeviceRequest,
  legs: OpenLegs,
  record: SuperblockUpdate,
): Promise<void> {
  if (content.kind === 'accept' && source === 'create') return;
  const inSync = record.legs.filter(({ state }) => state === 'in-sync').slice(0, 1);
  const added = record.legs.filter(({ uuid }) => uuid === '');
  const paths = [...inSync, ...added].map(({ path }) => path);
  await checkCopiesOrBlank(legs, paths, WIPE_REMEDY);
}

/**
 * Refuses a leg with recognizable data that differs from the first leg's, and a log device with any
 * recognizable data. This is the check for `dmio serve --create`, which keeps the data of the first
 * leg but, unlike `--force`, must not overwrite other data.
 * @throws ControlError with code `would-lose-data`
 */
async function refuseDifferentContent(
  request: DeviceRequest,
  legs: OpenLegs,
  paths: readonly string[],
): Promise<void> {
  await checkCopiesOrBlank(legs, paths, DIFFERENT_LEG_REMEDY);
  const log = parseLogDevice(request.log) ?? findLogPath(request.table ?? '') ?? '';
  const device = legs.devices.get(log);
  const found = device && (await probeOrFail(device, `log ${log}`));
  if (found === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `log ${log} contains ${found.description}; ${WIPE_REMEDY}`,
  );
}

/**
 * Returns the request's table if it has one, and otherwise builds a linear or mirror table. Without
 * an explicit size, the device is as large as the smallest leg.
 * @throws ControlError with code `bad-leg` if a leg is smaller than the requested size
 */
async function buildTableText(request: DeviceRequest, legs: OpenLegs): Promise<string> {
  if (request.table !== undefined) return request.table;
  const lengths = legs.listSizes(parseLogDevice(request.log));
  const sizeBytes = request.sizeBytes ?? Math.min(...lengths.map(({ bytes }) => bytes));
  const tooSmallLeg = lengths.find(({ bytes }) => bytes < sizeBytes);
  if (tooSmallLeg !== undefined) {
    throw new ControlError(
      'bad-leg',
      `leg ${tooSmallLeg.name} (${tooSmallLeg.bytes} bytes) is too small for a device of ${sizeBytes} bytes`,
    );
  }
  const sectors = sectorsFloor(sizeBytes);
  if (request.linear !== undefined) return formatLinearTable(request.linear, sectors);
  return formatMirrorTable(request, sectors);
}
