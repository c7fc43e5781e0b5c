/**
 * Starts a device: one of the state directory, with its legs, or any whose legs are open. Table, record, export; all or
 * nothing.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import {
  recordToDefinition,
  type DeviceDefinition,
  type DeviceRecord,
} from '../../state/device-record.ts';
import {
  listExcludedInputs,
  planFromStateFile,
  planRecordedMirror,
  applyPlanToTable,
  applyPlanToLegs,
} from './plan.ts';
import { Device } from '../device.ts';
import { parseDiskLogMirror, computeLogFileBytes, openRecordedLog } from '../../runtime/dm-log.ts';
import { relocateLegs } from '../../legs/relocate.ts';
import { LegManager } from '../manage/commands.ts';
import { PersistedLegList } from '../manage/context.ts';
import { AutoReAdd } from '../manage/auto-re-add.ts';
import { OpenLegs, type LogSizeFn, type OpenLegsOptions } from '../../legs/open-legs.ts';
import { toReadOnlyPlan, planReadOnlyMirror, isReadOnlyMirrorRecord } from './read-only.ts';
import { restoreMissingLegKeys, transferLegOwnership } from '../checks/ownership.ts';
import { StartError } from '../failed-device.ts';
import { findUpperThread, type DataThread } from '../../legs/stack.ts';
import { startLocalRuntime, startWorkerRuntime, type RuntimeOptions } from './start-runtime.ts';
import {
  restoreInactiveStamps,
  logExternalWrites,
  findExternallyWritten,
} from '../checks/external-writes.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import {
  isMirrorTable,
  isNativeTable,
  findLogPath,
  listTablePaths,
  parseTableText,
} from '../../table/table.ts';
import { parseMetadataDir } from '../../../core/dm/target-mirror.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import { computeBitmapLayout } from '../../../core/mirror/format/layout.ts';
import { StateFileDir } from '../../state/mirror-state-files.ts';
import { withStoredBitmap } from './external-metadata.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { describeError } from '../../os/system-error.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { createWriter } from '../../legs/writer.ts';
import type { DeviceContext } from '../context.ts';

/**
 * A record that cannot be written, on a full disk for instance: of a `new` device nothing is left; one whose legs have
 * moved `needs` it; `known`: the last one will do.
 */
type PersistMode = 'new' | 'needed' | 'known';

/** The open legs are those of the plan, and keep the keys that are on record. */
export async function reconcileLegsWithPlan(
  legs: OpenLegs,
  plan: MirrorPlan,
  record: DeviceRecord | null,
): Promise<void> {
  await applyPlanToLegs(legs, plan);
  restoreMissingLegKeys(legs, plan, record);
}

/** What the mirror of a record starts from: its legs say it, or the set file. @throws ControlError */
async function planFromRecord(
  record: DeviceRecord,
  mirror: SuperblockUpdate,
  legs: OpenLegs,
  { environment: { log }, store }: DeviceContext,
): Promise<MirrorPlan> {
  const { name: device, setUuid, table } = record;
  const spec = parseTableText(table.join('\n'));
  const { externallyWritten } = legs;
  if (isNativeTable(table.join('\n'))) {
    const blocks = legs.getBlockDevices(listTablePaths(spec));
    if (blocks.size === 0) throw noLegError([...legs.missing.values()]);
    const plan = await planRecordedMirror(blocks, {
      setUuid,
      record: mirror,
      device,
      externallyWritten,
    });
    for (const { path, reason } of listExcludedInputs(plan)) {
      log.warn({ device, leg: path, reason }, 'ignoring a leg that does not belong to the mirror');
    }
    return plan;
  }
  const superblock = store?.stateFiles.forTable(table).read(setUuid ?? '') ?? null;
  if (superblock === null) {
    const hint =
      `To recreate the mirror, run dmio remove ${device} and then dmio ` +
      'create --force with the most recent leg first';
    throw new ControlError(
      'io',
      `cannot read the mirror state file, which records which legs are in sync. ${hint}`,
    );
  }
  const found = await relocateLegs(record, mirror, spec, legs, log);
  const isReadOnly = isReadOnlyMirrorRecord(record);
  const metadataPlan = isReadOnly
    ? await planReadOnlyMirror(listTablePaths(spec), legs, superblock.mirrorUuid)
    : null;
  if (metadataPlan !== null) return metadataPlan;
  const plan = planFromStateFile(superblock, found, (path) => legs.isOpen(path), externallyWritten);
  return isReadOnly ? toReadOnlyPlan(plan) : plan;
}

function noLegError(reasons: readonly string[]): ControlError {
  const hint = 'If the legs have moved, run dmio assemble with their new paths';
  return new ControlError('no-leg', `no leg is available: ${reasons.join('; ')}. ${hint}`);
}

/**
 * A device of the state directory. Legs of a mirror may be missing as long as one in sync is there.
 * @throws ControlError
 */
export async function startRecordedDevice(
  record: DeviceRecord,
  context: DeviceContext,
  thread: DataThread | null = findUpperThread(record.name, context.stack),
): Promise<Device> {
  const table = record.table.join('\n');
  const spec = parseTableText(table);
  const ownPaths = listTablePaths(spec).filter((path) => !isUnconfirmedKey(record.keys[path]));
  if (isMirrorTable(spec)) await checkNoDuplicateLegs(ownPaths);
  await context.stack.colocate(ownPaths, thread);
  const options: OpenLegsOptions = {
    ...context.environment,
    upper: record.name,
    stack: context.stack,
    readOnly: record.readOnly && (!isMirrorTable(spec) || isReadOnlyMirrorRecord(record)),
    createBytes: null,
    createHint: '',
    mayBeMissing: isMirrorTable(spec) && record.mirror !== null,
    claimOnOpen: isMirrorTable(spec) && !isReadOnlyMirrorRecord(record),
    inactiveLegs:
      record.mirror?.legs.flatMap(({ path, state }) => (isActiveState(state) ? [] : [path])) ?? [],
    dirtyLog: toDirtyLogOptions(findLogPath(table), null, formatLostLogHint(table)),
  };
  const legs = await OpenLegs.open(ownPaths, {
    ...options,
    cache: record.cache,
    blockBytes: record.blockBytes,
    writer: createWriter(record.writer),
  });
  try {
    const { mirror } = record;
    const definition = recordToDefinition(record);
    legs.externallyWritten = await findExternallyWritten(legs, record);
    const recordedPlan =
      mirror === null ? null : await planFromRecord(record, mirror, legs, context);
    if (recordedPlan === null) {
      const startOptions = { plan: null, log: null, thread, persistMode: 'known' } as const;
      return await activateDevice(definition, legs, context, startOptions);
    }
    await reconcileLegsWithPlan(legs, recordedPlan, record);
    const isAllDirty = recordedPlan.legs.some(
      ({ reason }) => reason?.code === 'possibly-modified-externally',
    );
    const log = await openRecordedLog(record, legs, isAllDirty);
    const hasBitmap = parseMetadataDir(record.table) !== null;
    if (hasBitmap) legs.stateFile = await openStateFile(record.table, recordedPlan, false, context);
    const { stateFile } = legs;
    const plan =
      stateFile === null
        ? recordedPlan
        : await withStoredBitmap(recordedPlan, stateFile, isAllDirty);
    const found = { ...definition, table: applyPlanToTable(record.table, plan) };
    return await activateDevice(found, legs, context, { plan, log, thread, persistMode: 'known' });
  } catch (error) {
    await legs.rollBack();
    throw new StartError(error, legs.missing);
  }
}

/** Who is in sync is on record: a log that is lost costs a compare of everything, and no data. */
function formatLostLogHint(table: string): string {
  const log = parseDiskLogMirror(table);
  if (log === undefined) return '';
  const bytes = computeLogFileBytes(parseTableText(table).sectors, log.args.regionSectors);
  return `if the log is lost, create an empty one: truncate -s ${bytes} ${log.path}`;
}

/** A `disk` log among the legs of a device. */
export function toDirtyLogOptions(
  path: string | undefined,
  getSizeBytes: LogSizeFn | null = null,
  hint = '',
): OpenLegsOptions['dirtyLog'] {
  return path === undefined ? undefined : { path, getSizeBytes, hint };
}

/**
 * Everything is open: puts it together, makes its record durable, shows it to clients.
 * @throws ControlError exists: its set is another device
 */
export async function activateDevice(
  requested: DeviceDefinition,
  getCurrentLegs: OpenLegs,
  context: DeviceContext,
  startOptions: Pick<RuntimeOptions, 'plan' | 'log' | 'thread'> & {
    readonly persistMode: PersistMode;
  },
): Promise<Device> {
  const { plan, persistMode } = startOptions;
  const { exports, store } = context;
  const { log } = context.environment;
  const definition = completeDefinition(getCurrentLegs, requested);
  getCurrentLegs.blockBytes = definition.blockBytes;
  const { name, setUuid } = definition;
  if (setUuid !== null) context.stack.checkMirrorUnclaimed(setUuid, name);
  const recordWriter =
    store?.createWriter(
      definition,
      plan?.legs ?? [],
      getCurrentLegs.keys,
      getCurrentLegs.writeStamps,
    ) ?? null;
  if (plan !== null && persistMode !== 'new') {
    restoreInactiveStamps(getCurrentLegs, plan.legs, store?.find(name)?.record?.left);
    logExternalWrites(name, plan.legs, log);
  }
  if (plan !== null && getCurrentLegs.stateFile === null) {
    getCurrentLegs.stateFile = await openStateFile(
      definition.table,
      plan,
      persistMode === 'new',
      context,
    );
    const { mirrorUuid: made } = plan.assembly.authoritative;
    const stateFiles = getStateFileDir(definition.table, store);
    if (persistMode === 'new')
      getCurrentLegs.removeNewStateFile = async () => stateFiles?.remove(made);
  }
  const made = { definition, legs: getCurrentLegs, ...startOptions };
  const runtime =
    context.engine === 'uring'
      ? await startWorkerRuntime(made, context)
      : startLocalRuntime(made, context);
  if (recordWriter !== null) {
    try {
      // Durable before anybody hears of the device, where anything hangs on it.
      await recordWriter.save().catch((error: unknown) => {
        if (persistMode !== 'known') throw error;
        log.warn({ device: name, why: describeError(error) }, 'cannot update the device record');
      });
      // A linear device is how one looks at a leg, and gives it back.
      const takesOwnership = persistMode === 'new' && plan !== null && !getCurrentLegs.isReadOnly;
      if (takesOwnership) await transferLegOwnership(context, name, getCurrentLegs.keys);
    } catch (error) {
      if (persistMode === 'new') await recordWriter.rollBack().catch(() => undefined);
      await runtime.runner.drainAndStop();
      await runtime.runner.waitUntilIdle();
      throw error;
    }
  }
  exports.add(runtime.exported);
  // Before it runs: of a leg that fails from then on the mirror tells itself.
  const initialLegs = runtime.runner.call('status', null).then(({ legs: all }) => all, noLegs);
  runtime.start();
  const { exported, runner } = runtime;
  getCurrentLegs.onTakenOver = (leg, reason) =>
    void runner.call('leg-is-taken', { leg, why: reason }).catch(noLegs);
  const legManager = new LegManager({
    name,
    runner,
    getCurrentLegs,
    environment: context.environment,
    stack: context.stack,
    legList: recordWriter === null ? null : new PersistedLegList(recordWriter, runner),
    saveRecord: async () => recordWriter?.save(),
    transferOwnership: (taken) => transferLegOwnership(context, name, taken),
  });
  const isAutomatic = context.reAddPolicy.isAutomatic && !getCurrentLegs.isReadOnly;
  const policy = { ...context.reAddPolicy, isAutomatic };
  const autoReAdd = new AutoReAdd(name, runner, legManager, policy, log);
  // A leg may have been missing, or out, from the start.
  autoReAdd.schedule();
  void initialLegs.then((all) => {
    for (const leg of all.filter(({ state }) => !isActiveState(state))) {
      legManager.onInactiveAtStart(leg);
      context.onLegInactive(name, leg);
    }
  });
  return new Device({
    definition,
    exported,
    runner,
    legs: getCurrentLegs,
    legManager,
    autoReAdd,
    recordWriter,
    log,
  });
}

/** With what its open legs have settled: the block that clients are told, and who it is to their servers. */
function completeDefinition(legs: OpenLegs, requested: DeviceDefinition): DeviceDefinition {
  const blockBytes =
    requested.blockBytes ?? legs.maxBlockBytes(findLogPath(requested.table.join('\n')));
  const { id, number } = legs.writer;
  return { ...requested, blockBytes, writer: { id, number } };
}

/** Where the set file of a table is; undefined: nowhere, of a private daemon. */
export function getStateFileDir(
  table: readonly string[],
  store: DeviceContext['store'],
): StateFileDir | undefined {
  const dir = parseMetadataDir(table);
  return dir === null ? store?.stateFiles : new StateFileDir(dir);
}

/**
 * Null: it cannot be had now, and the legs say themselves who is in sync.
 * @throws ControlError io
 */
export async function openStateFile(
  table: readonly string[],
  { assembly: { authoritative }, hasMetadataOnLegs }: MirrorPlan,
  isNew: boolean,
  { store, environment: { loop, log } }: DeviceContext,
): Promise<FileDevice | null> {
  const stateFiles = getStateFileDir(table, store);
  const hasBitmap = parseMetadataDir(table) !== null;
  const bitmapBytes = hasBitmap
    ? sectorsToBytes(computeBitmapLayout(countRegions(authoritative)).totalSectors)
    : 0;
  try {
    const isKnown = !isNew && stateFiles?.read(authoritative.mirrorUuid) !== null;
    if (!isKnown) await stateFiles?.create(authoritative, bitmapBytes);
    return (await stateFiles?.open(authoritative.mirrorUuid, loop)) ?? null;
  } catch (error) {
    if (isNew || !hasMetadataOnLegs) throw error;
    log.warn(
      { set: authoritative.mirrorName, why: describeError(error) },
      'cannot open the mirror state file; starting without it',
    );
    return null;
  }
}

/** The device has ended before it began. */
const noLegs = (): readonly LegStatus[] => [];
