/**
 * Starts devices. `startRecordedDevice` restarts a device that is recorded in the daemon's state
 * directory. `activateDevice` is the last step of every start, including `dmio create` and `dmio
 * assemble`. That function builds the table, saves the device record, and exports the device over
 * NBD. A failed start exports nothing.
 *
 * Terms:
 *
 * - A leg is a backing store. An inactive leg is one that is failed, missing or stale.
 * - The device record is the JSON file that stores a device's table, options and leg paths.
 * - The mirror state file stores which legs are in sync. For a mirror with superblocks on the legs,
 *   this file is only an extra copy. With external metadata (`external:DIR`), the file is in DIR
 *   and also holds the bitmaps.
 * - A plan (plan.ts) holds the initial state of each leg of a mirror.
 * - A leg's key is a persistent identity of the file or disk, which detects a different device at
 *   the same path.
 * - A `disk` log is a dirty-region log on a separate device, in the format of the kernel's
 *   dm-mirror.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegStatus } from '../../../core/control/status.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import {
  recordToDefinition,
  type DeviceDefinition,
  type DeviceRecordWriter,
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
import type { Runner } from '../../runtime/runner.ts';
import type { DeviceContext } from '../context.ts';

/**
 * Says whether the starting device already has a record, and what happens if the record cannot be
 * written, for example on a full filesystem.
 *
 * - `new`: The device has no record yet. If the write fails, the start fails and any partial record
 *   is removed. In this mode, a mirror also gets a new state file, and a writable mirror takes its
 *   legs away from older device records that list them.
 * - `required`: `dmio assemble` has changed something in the existing record, such as the path of a
 *   leg. If the write fails, the start fails.
 * - `optional`: The existing record is good enough to restart the device. If the write fails, the
 *   device starts with a warning.
 */
type PersistMode = 'new' | 'required' | 'optional';

/**
 * Closes the legs that the plan excludes, and notes why each missing leg is missing. Also restores
 * the recorded keys of the missing legs, because a different file or disk may have been opened at
 * their paths.
 */
export async function reconcileLegsWithPlan(
  legs: OpenLegs,
  plan: MirrorPlan,
  record: DeviceRecord | null,
): Promise<void> {
  await applyPlanToLegs(legs, plan);
  restoreMissingLegKeys(legs, plan, record);
}

/**
 * Plans the start of a recorded mirror from the superblocks on the legs or, if the mirror has none,
 * from the mirror state file. In the first case, a file or disk that has no valid superblock of
 * this mirror is logged and left out of the plan. For a mirror whose legs are opened read-only,
 * legs that would need a resync start as stale.
 * @param mirror the leg paths and states that this host last stored
 * @throws ControlError if no in-sync leg is available or the state file cannot be read
 */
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
      `To recreate the mirror, run dmio remove ${shellQuote(device)} and then dmio ` +
      'create --force with the most up-to-date leg first';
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
 * Opens the legs and starts a recorded device. A mirror can start with missing legs if an in-sync
 * leg is present. Legs that another program has modified since the device stopped are resynced. On
 * failure, the legs are closed again.
 * @param thread the I/O thread to use. A device can itself be a leg of a mirror in this daemon. If
 *   that mirror is already running without this leg, the default is the mirror's thread, because
 *   the mirror can re-add the leg only if both run in one thread.
 * @throws ControlError if the device cannot start. Once the legs have been opened, the error is a
 *   StartError, which also lists the missing legs.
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
      const startOptions = { plan: null, log: null, thread, persistMode: 'optional' } as const;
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
    return await activateDevice(found, legs, context, {
      plan,
      log,
      thread,
      persistMode: 'optional',
    });
  } catch (error) {
    await legs.rollBack();
    throw new StartError(error, legs.missing);
  }
}

/**
 * Returns advice for a missing `disk` log, or an empty string if the table has no such log.
 * Replacing the log is safe because the state directory stores the leg states. The only cost is
 * that the legs are compared in full.
 */
function formatLostLogHint(table: string): string {
  const log = parseDiskLogMirror(table);
  if (log === undefined) return '';
  const bytes = computeLogFileBytes(parseTableText(table).sectors, log.args.regionSectors);
  return `if the log is lost, create an empty one: truncate -s ${bytes} ${log.path}`;
}

/**
 * Returns the options for opening the `disk` log at `path` along with the legs, or undefined if
 * there is no such log.
 * @param getSizeBytes computes the size with which to create a missing log file. Null forbids
 *   creating the file.
 * @param hint the advice for the error message if the log is missing
 */
export function toDirtyLogOptions(
  path: string | undefined,
  getSizeBytes: LogSizeFn | null = null,
  hint = '',
): OpenLegsOptions['dirtyLog'] {
  return path === undefined ? undefined : { path, getSizeBytes, hint };
}

/**
 * Builds a device from the open legs, durably saves the record, and exports and starts the device.
 * On failure, the caller must close the legs.
 *
 * For a mirror, also opens or creates the mirror state file, reports the legs that start inactive,
 * and schedules their automatic re-add. A new writable mirror takes its legs away from any older
 * device records that list them.
 * @throws ControlError with code `exists` if another device has the same mirror UUID; with code
 *   `io` if the record cannot be written and `persistMode` is not `optional`
 */
export async function activateDevice(
  requested: DeviceDefinition,
  currentLegs: OpenLegs,
  context: DeviceContext,
  startOptions: Pick<RuntimeOptions, 'plan' | 'log' | 'thread'> & {
    readonly persistMode: PersistMode;
  },
): Promise<Device> {
  const { plan, persistMode } = startOptions;
  const { exports, store } = context;
  const { log } = context.environment;
  const definition = completeDefinition(currentLegs, requested);
  currentLegs.blockBytes = definition.blockBytes;
  const { name, setUuid } = definition;
  if (setUuid !== null) context.stack.checkMirrorUnclaimed(setUuid, name);
  const recordWriter =
    store?.createWriter(definition, plan?.legs ?? [], currentLegs.keys, currentLegs.writeStamps) ??
    null;
  if (plan !== null && persistMode !== 'new') {
    restoreInactiveStamps(currentLegs, plan.legs, store?.find(name)?.record?.left);
    logExternalWrites(name, plan.legs, log);
  }
  if (plan !== null && currentLegs.stateFile === null) {
    await attachStateFile(currentLegs, definition, plan, persistMode === 'new', context);
  }
  const runtimeOptions = { definition, legs: currentLegs, ...startOptions };
  const runtime =
    context.engine === 'uring'
      ? await startWorkerRuntime(runtimeOptions, context)
      : startLocalRuntime(runtimeOptions, context);
  if (recordWriter !== null) {
    try {
      // Make the device record durable before clients can use the device. If the write fails but
      // the existing record is sufficient (`optional`), only log a warning.
      await recordWriter.save().catch((error: unknown) => {
        if (persistMode !== 'optional') throw error;
        log.warn({ device: name, why: describeError(error) }, 'cannot update the device record');
      });
      // Only a new writable mirror takes legs away from older records. A linear or read-only device
      // may merely be inspecting a leg, which still belongs to its mirror.
      const takesOwnership = persistMode === 'new' && plan !== null && !currentLegs.isReadOnly;
      if (takesOwnership) await transferLegOwnership(context, name, currentLegs.keys);
    } catch (error) {
      if (persistMode === 'new') await recordWriter.rollBack().catch(() => undefined);
      await runtime.runner.drainAndStop();
      await runtime.runner.waitUntilIdle();
      throw error;
    }
  }
  exports.add(runtime.exported);
  // Capture the leg states before the start. The mirror reports any later failure as an event of
  // its own.
  const initialLegs = runtime.runner.call('status', null).then(({ legs: all }) => all, noLegs);
  runtime.start();
  const { exported, runner } = runtime;
  const { legManager, autoReAdd } = startLegManagement(
    name,
    runner,
    currentLegs,
    recordWriter,
    context,
  );
  void initialLegs.then((all) => {
    for (const leg of all.filter(({ state }) => !isActiveState(state))) {
      legManager.onInactiveAtStart(leg);
      context.onLegInactive(name, leg);
    }
  });
  const parts = { definition, exported, runner, legManager, autoReAdd, recordWriter, log };
  return new Device({ ...parts, legs: currentLegs });
}

/**
 * Opens the mirror state file and stores it in `legs`. For a new device (`isNew`), also arranges
 * for the file to be deleted if the creation is rolled back.
 */
async function attachStateFile(
  legs: OpenLegs,
  { table }: DeviceDefinition,
  plan: MirrorPlan,
  isNew: boolean,
  context: DeviceContext,
): Promise<void> {
  legs.stateFile = await openStateFile(table, plan, isNew, context);
  const { mirrorUuid } = plan.assembly.authoritative;
  const stateFiles = getStateFileDir(table, context.store);
  if (isNew) legs.removeNewStateFile = async () => stateFiles?.remove(mirrorUuid);
}

/**
 * Creates the handler of the `dmio leg` commands and starts the automatic re-adding of inactive
 * legs. Also forwards to the mirror any report that another host has taken over a remote leg.
 */
function startLegManagement(
  name: string,
  runner: Runner,
  currentLegs: OpenLegs,
  recordWriter: DeviceRecordWriter | null,
  context: DeviceContext,
): { legManager: LegManager; autoReAdd: AutoReAdd } {
  currentLegs.onTakenOver = (leg, reason) =>
    void runner.call('report-leg-taken-over', { leg, why: reason }).catch(noLegs);
  const legManager = new LegManager({
    name,
    runner,
    currentLegs,
    environment: context.environment,
    stack: context.stack,
    legList: recordWriter === null ? null : new PersistedLegList(recordWriter, runner),
    saveRecord: async () => recordWriter?.save(),
    transferOwnership: (taken) => transferLegOwnership(context, name, taken),
  });
  const isAutomatic = context.reAddPolicy.isAutomatic && !currentLegs.isReadOnly;
  const policy = { ...context.reAddPolicy, isAutomatic };
  const autoReAdd = new AutoReAdd(name, runner, legManager, policy, context.environment.log);
  // Schedule a check for legs to re-add now, because a leg that is missing or failed from the start
  // produces no event that would trigger the re-add.
  autoReAdd.schedule();
  return { legManager, autoReAdd };
}

/**
 * Returns the definition with two values filled in from the open legs:
 *
 * - `blockBytes`, the logical block size for clients, unless the definition already has one.
 * - `writer`, the ID and epoch number with which this host identifies itself to the NBD servers of
 *   remote legs. A host that takes over a mirror uses a higher epoch, and the servers then reject
 *   writes from the previous host.
 */
function completeDefinition(legs: OpenLegs, requested: DeviceDefinition): DeviceDefinition {
  const blockBytes =
    requested.blockBytes ?? legs.maxBlockBytes(findLogPath(requested.table.join('\n')));
  const { id, number } = legs.writer;
  return { ...requested, blockBytes, writer: { id, number } };
}

/**
 * Returns the directory for a table's mirror state file: the external metadata directory if there
 * is one, and otherwise the default location in the daemon's state directory. Returns undefined if
 * there is neither.
 */
export function getStateFileDir(
  table: readonly string[],
  store: DeviceContext['store'],
): StateFileDir | undefined {
  const dir = parseMetadataDir(table);
  return dir === null ? store?.stateFiles : new StateFileDir(dir);
}

/**
 * Opens the mirror state file, which is created first if the mirror is new or the file is
 * unreadable. Returns null if there is no directory for the file. If the mirror is not new and has
 * superblocks on the legs, an error is only logged, and the result is null too.
 * @throws ControlError with code `io`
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

/**
 * A rejection handler that ignores the error and returns an empty list of legs. Calls to the I/O
 * thread use this handler because they fail if the device has already stopped.
 */
const noLegs = (): readonly LegStatus[] => [];
