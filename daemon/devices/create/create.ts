/**
 * Makes a new device of a request: its legs are opened or made, what they carry is looked at, and they get a table and
 * metadata. Then it starts (assemble/activate.ts). All or nothing.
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
  readonly createdLegs: readonly string[];
}

/**
 * A device that was not before. When this fails, nothing has changed.
 * @throws ControlError
 */
export async function createDevice(
  requested: DeviceRequest,
  context: DeviceContext,
): Promise<CreateResult> {
  checkDeviceRequest(requested);
  if (isReadOnlyMirror(requested)) return createReadOnlyMirror(requested, context);
  const sourceError = await validateSyncSource(requested);
  const metadataDir = getSpecMetadataDir(requested);
  // Legs with metadata say more, when they are open; so does the folder that has it.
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
    // Made a moment ago, all of them: zeros everywhere.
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
      const existingPlan = nativeSetup?.plan ?? externalPlan;
      const table =
        existingPlan === null
          ? await buildTableText(request, legs)
          : formatPlanTable(existingPlan, metadataDir);
      const log = parseDiskLogMirror(table);
      const rule = request.table === undefined ? 'new' : 'by-word';
      const isForced = request.content.kind === 'take' && request.source !== 'config';
      const found = log === undefined ? NO_LOG : await loadDiskLog(log, legs, rule, isForced);
      const plan = existingPlan ?? planWithoutMetadata(request, table, areEqual, found.record);
      const definition = buildDeviceDefinition(request, table, plan);
      // What a daemon without a state directory has remembered says more than what legs look like.
      const hasNoHistory = existingPlan === null && found.record === null && plan !== null;
      if (hasNoHistory) await checkLegContent(request, legs, listLegPaths(table), marked);
      if (found.record !== null) await refuseContentOfAddedLegs(request, legs, found.record);
      const isShrinking = log !== undefined && log.sectors < (found.recordedSectors ?? 0);
      if (hasNoHistory || isShrinking) await refuseTruncation(request, legs, table, marked);
      if (nativeSetup === null && plan !== null) await legs.takeOver();
      // Taken by force: from now on they are no legs of another set.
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
      // From now on the state directory says it.
      if (log !== undefined && context.store !== null) await eraseLogLegStates(log, legs);
      if (metadataDir !== null)
        await removeReplacedStateFiles(metadataDir, listLegPaths(table), definition.setUuid);
      await recreateLegs(device, nativeSetup?.legsToRecreate ?? [], context.environment.log);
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

/** A mirror whose legs are only read. */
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
    const unmarked = planWithoutMetadata(requested, table, areEqual, null);
    const plan = found ?? (unmarked && toReadOnlyPlan(unmarked));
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

/** How a mirror starts whose legs carry nothing; null: it is none. */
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

/** The mirror runs without these legs; one that cannot be made keeps nobody from it. */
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
 * A line that a mirror had which was down to one leg is meant; of a new one it is a mistake.
 * @throws ControlError bad-table
 */
function checkNotSingleLeg({ table = '', content, source }: DeviceRequest): void {
  const isForced = content.kind === 'take' && source !== 'serve';
  const errorText = table === '' || isForced ? undefined : validateNotSingleLeg(table);
  if (errorText === undefined) return;
  const hint = 'to recreate a mirror that was reduced to this leg, use --force';
  throw new ControlError('bad-table', `${errorText}; ${hint}`);
}

/** The metadata of a set with the native log: written, or found. Null: another log. */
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
    // What is refused takes nothing from the host that has the legs.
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
 * The mirror of these legs that the folder has, if it is to be started; null: a new one is to be made.
 * @throws ControlError
 */
async function planExistingExternal(
  request: DeviceRequest,
  metadataDir: string,
  legs: OpenLegs,
): Promise<MirrorPlan | null> {
  const paths = listSpecPaths(request);
  const superblock = findMirrorInDir(metadataDir, paths);
  if (request.metadata === 'new') {
    if (superblock !== null && request.content.kind !== 'take')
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
 * How long a log is made that is not there. `create` begins it anew in any case; elsewhere it may be that of a
 * set, and is made only with the legs. Null: it must be there.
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

/** What a table names but its log. */
async function checkLegContent(
  request: DeviceRequest,
  legs: OpenLegs,
  paths: readonly string[],
  marked: readonly LegWithMetadata[],
): Promise<void> {
  const { content } = request;
  if (content.kind === 'take') {
    if (request.source === 'serve') await refuseDifferentContent(request, legs, paths);
    return;
  }
  const [first = '', ...others] = paths;
  const { hint, firstLegHint = hint } = { firstLegHint: undefined, ...content };
  checkNoForeignMetadata(marked, paths, marked[0]?.path === first ? firstLegHint : hint);
  switch (content.kind) {
    case 'refuse':
      // What would be lost is told before what stays.
      await checkNoSignature(legs, others, hint);
      await checkNoSignature(legs, [first], firstLegHint, true);
      return;
    case 'refuse-different':
      await checkCopiesOrBlank(legs, paths, hint);
  }
}

const WIPE_REMEDY = 'the mirror would overwrite it; if it is not needed, erase it with wipefs -a';

/** A leg that the record in a disk log does not list gets a full resync, so that leg must not hold different data. */
async function refuseContentOfAddedLegs(
  { content, source }: DeviceRequest,
  legs: OpenLegs,
  record: SuperblockUpdate,
): Promise<void> {
  if (content.kind === 'take' && source === 'create') return;
  const inSync = record.legs.filter(({ state }) => state === 'in-sync').slice(0, 1);
  const added = record.legs.filter(({ uuid }) => uuid === '');
  const paths = [...inSync, ...added].map(({ path }) => path);
  await checkCopiesOrBlank(legs, paths, WIPE_REMEDY);
}

/**
 * `serve --create` keeps the data of the first leg. It is not `--force`, so it does not overwrite different data on
 * another leg or on the log device.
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

/** The lines of the device, whose size is now known. */
async function buildTableText(request: DeviceRequest, legs: OpenLegs): Promise<string> {
  if (request.table !== undefined) return request.table;
  const lengths = legs.listSizes(parseLogDevice(request.log));
  const sizeBytes = request.sizeBytes ?? Math.min(...lengths.map(({ bytes }) => bytes));
  const tooSmallLeg = lengths.find(({ bytes }) => bytes < sizeBytes);
  if (tooSmallLeg !== undefined) {
    throw new ControlError(
      'bad-leg',
      `leg ${tooSmallLeg.name} has ${tooSmallLeg.bytes} bytes, too small for a device of ${sizeBytes} bytes`,
    );
  }
  const sectors = sectorsFloor(sizeBytes);
  if (request.linear !== undefined) return formatLinearTable(request.linear, sectors);
  return formatMirrorTable(request, sectors);
}
