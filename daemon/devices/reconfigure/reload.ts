/**
 * The two tables of a device, as dmsetup has them: the live one, and one that `reload` has checked and
 * that the next `resume` puts in its place.
 *
 *   suspend   data plane: hold, wait, flush, record clean
 *   resume    nothing loaded:  data plane: go on
 *             the same native set:  suspend unless it is -> still the same? -> go on (reload.ts)
 *             another table loaded: suspend unless it is -> freeze (the mirror records no more)
 *                              -> a set file says who is in sync in the next table, the record names both
 *                              -> the data plane swaps -> go on -> legs of the old table are closed
 *
 * A crash before the record is replaced leaves the old table and its set file, one after it the next: there is no mix.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { errnoName } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { Device, InactiveTable } from '../device.ts';
import {
  eraseLogLegStates,
  parseDiskLogMirror,
  loadDiskLog,
  NO_LOG,
  initializeDiskLog,
  type DiskLogMirrorLine,
} from '../../runtime/dm-log.ts';
import { checkRegionCount } from '../../table/geometry.ts';
import { checkUpperMirrorSafe } from './reload-stacked.ts';
import { checkNoSignature } from '../../legs/content.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { eraseLegMetadata } from '../../legs/metadata.ts';
import { transferLegOwnership, checkSourcesNotStale } from '../checks/ownership.ts';
import type { Runner } from '../../runtime/runner.ts';
import { dryRunTable } from '../assemble/start-runtime.ts';
import { checkNoSuspendedLower, type DeviceStack } from '../../legs/stack.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import { planFromLegStates } from '../assemble/plan.ts';
import { toDirtyLogOptions, openStateFile, getStateFileDir } from '../assemble/activate.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { deriveLegStates, type LiveTableState } from './reload-leg-states.ts';
import {
  isMirrorTable,
  splitTableLines,
  findLogPath,
  listTablePaths,
  parseTableText,
  isNativeTable,
  parseMirrorLine,
} from '../../table/table.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import type { DeviceContext } from '../context.ts';
import { findLegsWithMetadata, checkNoForeignMetadata } from '../checks/foreign-metadata.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/**
 * `reload`: checks everything and opens what is new. The live table goes on. A table loaded before
 * gives way to this one.
 * @throws ControlError the device is as it was, without a loaded table
 */
export async function loadTable(
  device: Device,
  tableText: string,
  force: boolean,
  context: DeviceContext,
  isNewTailZeroed = false,
): Promise<void> {
  await clearInactiveTable(device);
  // Also the live table with another length: resize.ts.
  const spec = parseTableText(tableText);
  const lines = splitTableLines(tableText);
  const text = lines.join('\n');
  const paths = listTablePaths(spec);
  const liveText = await getLiveTable(device);
  const live = parseTableText(liveText);
  if (checkSameNativeMirror(device.name, liveText, text)) {
    const { definition, getCurrentLegs } = device;
    const addedLegs = OpenLegs.empty(getCurrentLegs.loop);
    const next = { definition, addedLegs, foreignMetadata: [], spec, lines, force, context };
    device.inactive = { ...next, isSameMirror: true };
    return;
  }
  checkShrinkAllowed(device, live, spec, context.stack);
  checkRegionCount(text);
  if (isMirrorTable(spec)) await checkNoDuplicateLegs(paths);
  const mirror = await device.runner.call('mirror-record', null);
  const record = deriveLegStates(
    device.name,
    { spec: live, mirror },
    { spec, lines, force, isNewTailZeroed },
  );
  const addedLegs = await openAddedLegs(device, listTablePaths(live), spec, text, context);
  try {
    const next = { spec, mirror: record };
    await checkUpperMirrorSafe(device, { spec: live, mirror }, next, context.stack);
    const addedPaths = [...addedLegs.devices.keys(), ...addedLegs.stacked.keys()];
    const foreignMetadata = isMirrorTable(spec)
      ? await findLegsWithMetadata(addedLegs, addedPaths)
      : [];
    if (isMirrorTable(spec) && !force) {
      checkNoForeignMetadata(foreignMetadata, [], RELOAD_OVERWRITE_HINT);
      const log = findLogPath(text);
      await checkNoSignature(
        addedLegs,
        addedPaths.filter((path) => path !== log),
        RELOAD_OVERWRITE_HINT,
      );
    }
    await checkNextLog(device, spec, text, force, addedLegs);
    const syncSources = record?.legs.filter(
      ({ path, state }) => state === 'in-sync' && (!isMirrorTable(live) || addedLegs.isOpen(path)),
    );
    if (context.store !== null && !force) {
      const sourcePaths = syncSources?.map(({ path }) => path) ?? [];
      const keys = getAddedLegKeys(device, live, { spec, addedLegs });
      checkSourcesNotStale(context.store, { legs: paths, syncSources: sourcePaths }, keys);
    }
    const definition = { ...device.definition, table: lines };
    const plan = planNextMirror(device.name, text, record);
    dryRunNextTable(device, definition, addedLegs, plan, context);
    const table = {
      definition,
      addedLegs,
      foreignMetadata,
      spec,
      lines,
      force,
      isNewTailZeroed,
      context,
    };
    device.inactive = { ...table, isSameMirror: false };
  } catch (error) {
    await addedLegs.rollBack();
    throw error;
  }
}

const RELOAD_OVERWRITE_HINT = 'the mirror may overwrite it. To load the table anyway, use --force';

/** `clear`: the loaded table is forgotten, what was opened for it is closed. */
export async function clearInactiveTable(device: Device): Promise<void> {
  const { inactive } = device;
  device.inactive = null;
  await inactive?.addedLegs.close();
}

/**
 * Refuses a command that suspends and resumes the device internally, because that would end the operator's suspension.
 * @param action completes "cannot ... NAME", for example "resize"
 * @throws ControlError busy
 */
export function checkNotSuspended({ name, isSuspended }: Device, action: string): void {
  if (!isSuspended) return;
  throw new ControlError(
    'busy',
    `cannot ${action} ${name}: it is suspended. To resume it, run: dmio resume ${name}`,
  );
}

/** @throws ControlError busy: a device below it is suspended */
export async function suspendDevice(device: Device, flush: boolean): Promise<void> {
  if (device.isSuspended) return;
  if (flush) await checkNoSuspendedLower(device);
  await device.runner.call('suspend', { flush });
  device.isSuspended = true;
  device.isSuspendedNoFlush = !flush;
}

/** @throws ControlError the live table is as it was, suspended if it was */
export async function resumeDevice(device: Device): Promise<void> {
  const { inactive } = device;
  if (inactive !== null) {
    const wasSuspended = device.isSuspended;
    // `freeze` flushes, too, and says what may be lost.
    await suspendDevice(device, !inactive.force);
    try {
      if (inactive.isSameMirror) await keepNativeMirror(device, inactive);
      else await swapInTable(device, inactive);
    } catch (error) {
      if (!wasSuspended) await resumeIo(device);
      throw error;
    }
  }
  await resumeIo(device);
  if (inactive?.isSameMirror === false)
    await device.getCurrentLegs.closeOthers(listTablePaths(inactive.spec));
}

export async function resumeIo(device: Device): Promise<void> {
  if (!device.isSuspended) return;
  await device.pendingRestart?.();
  await restoreRecord(device);
  await device.runner.call('resume', null);
  device.isSuspended = false;
}

/** Legs may have come and gone since the table was loaded. @throws ControlError would-lose-data */
async function keepNativeMirror(device: Device, inactive: InactiveTable): Promise<void> {
  checkSameNativeMirror(device.name, await getLiveTable(device), inactive.lines.join('\n'));
  device.inactive = null;
}

/** The device is suspended: its next table becomes the live one, on record first. */
async function swapInTable(device: Device, inactive: InactiveTable): Promise<void> {
  const { runner, recordWriter } = device;
  const { definition: nextDefinition, addedLegs, foreignMetadata, context } = inactive;
  await restoreRecord(device);
  const allowDataLoss = inactive.force || device.isSuspendedNoFlush;
  const { record, eventNr, errno } = await runner.call('freeze', { allowDataLoss });
  if (errno !== 0) {
    const reason = errnoName(errno);
    device.log.error(
      { device: device.name, why: reason },
      'the table was replaced after a failed flush; recent writes may be lost',
    );
  }
  const before: LiveTableState = {
    spec: parseTableText(await getLiveTable(device)),
    mirror: record,
  };
  let stateFile: FileDevice | null = null;
  let next: DeviceDefinition = nextDefinition;
  try {
    checkShrinkAllowed(device, before.spec, inactive.spec, context.stack);
    checkLegsStillOpen(device, listTablePaths(before.spec), inactive);
    const recorded = deriveLegStates(device.name, before, inactive);
    const plan = planNextMirror(device.name, nextDefinition.table.join('\n'), recorded);
    next = { ...nextDefinition, setUuid: getMirrorUuid(plan) };
    // The mirror above may have taken it in again since the table was loaded.
    const after = { spec: inactive.spec, mirror: recorded };
    await checkUpperMirrorSafe(device, before, after, context.stack);
    if (record !== null && !inactive.force) await checkNoDataLoss(runner, inactive.spec, recorded);
    const legs = device.getCurrentLegs.mergedView(addedLegs, listTablePaths(inactive.spec));
    const log = await prepareNextLog(device, next.table.join('\n'), legs);
    // The record that names them says which files and disks they are.
    for (const [path, key] of addedLegs.keys) device.getCurrentLegs.keys.set(path, key);
    for (const path of plan === null ? [] : listTablePaths(inactive.spec)) {
      if (addedLegs.isOpen(path)) await addedLegs.claim(path, true);
      else if (!isMirrorTable(before.spec)) await device.getCurrentLegs.claim(path, true);
    }
    // Before the record names them: a crash in between must not leave them legs of two sets.
    await eraseLegMetadata(foreignMetadata);
    if (plan !== null) {
      await transferLegOwnership(
        context,
        device.name,
        getAddedLegKeys(device, before.spec, inactive),
      );
    }
    legs.stateFile = plan && (await openStateFile(next.table, plan, true, context));
    stateFile = legs.stateFile;
    await recordWriter?.replace(next, plan?.legs ?? []);
    await runner.swap({ definition: next, legs, plan, log, eventNr });
  } catch (error) {
    await rollBackSwap(device);
    await discardStateFile(stateFile, next, context);
    throw error;
  }
  await discardStateFile(device.getCurrentLegs.stateFile, device.definition, context);
  device.getCurrentLegs.stateFile = stateFile;
  const opened = [...addedLegs.devices.values()];
  device.getCurrentLegs.adopt(addedLegs);
  // A thread knows remote legs since the swap: now their connections may come.
  for (const leg of opened) if (leg instanceof RemoteLeg) device.getCurrentLegs.handOver(leg);
  device.definition = next;
  device.inactive = null;
}

/** How the mirror of the next table starts; null: it is none. */
function planNextMirror(
  name: string,
  table: string,
  record: SuperblockUpdate | null,
): MirrorPlan | null {
  return record === null ? null : planFromLegStates(name, table, record, 2);
}

function getMirrorUuid(plan: MirrorPlan | null): string | null {
  return plan?.assembly.authoritative.mirrorUuid ?? null;
}

/** No table has the set any more. Should its file stay, the next start removes it. */
async function discardStateFile(
  file: FileDevice | null,
  { setUuid, table }: DeviceDefinition,
  { store }: DeviceContext,
): Promise<void> {
  await file?.close();
  await getStateFileDir(table, store)
    ?.remove(setUuid)
    .catch(() => undefined);
}

/** The legs that a mirror gets with its table: those of a linear device, too, which had only looked at them. */
function getAddedLegKeys(
  { getCurrentLegs }: Device,
  live: TableSpec,
  { spec, addedLegs }: Pick<InactiveTable, 'spec' | 'addedLegs'>,
): ReadonlyMap<string, LegKey> {
  if (isMirrorTable(live)) return addedLegs.keys;
  const paths = listTablePaths(spec);
  return new Map(
    [...getCurrentLegs.keys, ...addedLegs.keys].filter(([path]) => paths.includes(path)),
  );
}

/**
 * What the live table has let go of since the next one was loaded is somebody else's, or a backup: it is
 * not taken back without a look at it, nor are clients given a leg that is not there.
 * @throws ControlError would-lose-data
 */
function checkLegsStillOpen(
  { name, getCurrentLegs }: Device,
  live: readonly string[],
  { spec, addedLegs }: InactiveTable,
): void {
  const released = listTablePaths(spec).find(
    (path) => !addedLegs.isOpen(path) && !(live.includes(path) && getCurrentLegs.isOpen(path)),
  );
  if (released === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `leg ${released} of ${name} was closed after the inactive table was loaded. Load the table again`,
  );
}

/**
 * A leg in sync may have regions that it cannot read, and only the set that is there knows them.
 * @throws ControlError would-lose-data
 */
async function checkNoDataLoss(
  runner: Runner,
  spec: TableSpec,
  recorded: SuperblockUpdate | null,
): Promise<void> {
  const inSync = recorded?.legs.filter(({ state }) => state === 'in-sync');
  const legs = inSync?.map(({ path }) => path) ?? listTablePaths(spec);
  await runner.call('check-believed', { legs });
}

/**
 * The next table never came to be, but the record may name it. The mirror records again whatever has
 * become of that: its legs come and go while the device is suspended.
 * @throws ControlError io
 */
async function rollBackSwap(device: Device): Promise<void> {
  device.isRecordUncertain = true;
  try {
    await restoreRecord(device);
  } finally {
    await device.runner.call('thaw', null);
  }
}

/**
 * Until the record names the live table again no bio goes on, nor does another table come: a crash would
 * bring up the one that never came to be, with a mirror that never heard of what was written.
 * @throws ControlError io
 */
async function restoreRecord(device: Device): Promise<void> {
  const { recordWriter, definition, runner } = device;
  if (!device.isRecordUncertain) return;
  const mirror = await runner.call('mirror-record', null);
  await recordWriter?.replace(definition, mirror?.legs ?? []);
  device.isRecordUncertain = false;
}

/** A log that the live table does not have must be one that may be begun anew. */
async function checkNextLog(
  device: Device,
  spec: TableSpec,
  text: string,
  force: boolean,
  added: OpenLegs,
): Promise<void> {
  const log = parseDiskLogMirror(text);
  if (log === undefined || (await isSameLog(device, log))) return;
  await loadDiskLog(
    log,
    device.getCurrentLegs.mergedView(added, listTablePaths(spec)),
    'new',
    force,
  );
}

/**
 * The bits of the live table's log are those of these regions: they go on. Any other log is begun
 * anew before the record names it; the record says whether legs may differ.
 */
async function prepareNextLog(
  device: Device,
  text: string,
  legs: OpenLegs,
): Promise<Uint8Array | null> {
  const log = parseDiskLogMirror(text);
  if (log === undefined) return null;
  const isSame = await isSameLog(device, log);
  if (!isSame) await eraseLogLegStates(log, legs);
  const found = isSame ? await loadDiskLog(log, legs, 'recorded', false) : NO_LOG;
  await initializeDiskLog(log, legs, found);
  return found.bytes;
}

async function isSameLog(device: Device, next: DiskLogMirrorLine): Promise<boolean> {
  const live = parseDiskLogMirror(await getLiveTable(device));
  return live?.path === next.path && live.args.regionSectors === next.args.regionSectors;
}

/** Legs of a mirror come and go: what the data plane says is the table. */
async function getLiveTable(device: Device): Promise<string> {
  return (await device.tableLines()).join('\n');
}

/**
 * NBD cannot tell a client that its device has become smaller; where there is none a table may.
 * @throws ControlError busy
 */
function checkShrinkAllowed(
  { name, connections, holder }: Device,
  live: TableSpec,
  next: TableSpec,
  stack: Pick<DeviceStack, 'getAttachedPath'>,
): void {
  if (next.sectors >= live.sectors) return;
  const attached = stack.getAttachedPath(name);
  const blocker =
    (holder !== null && `${holder} uses it as a leg`) ||
    (attached !== undefined && `it is attached as ${attached}`) ||
    (connections > 0 && `clients are connected`);
  if (blocker === false) return;
  const sizes = `device ${name} from ${sectorsToBytes(live.sectors)} to ${sectorsToBytes(next.sectors)} bytes`;
  throw new ControlError('busy', `cannot shrink ${sizes} while ${blocker}`);
}

async function openAddedLegs(
  device: Device,
  live: readonly string[],
  spec: TableSpec,
  text: string,
  { environment, stack }: DeviceContext,
): Promise<OpenLegs> {
  for (const path of listTablePaths(spec))
    if (!live.includes(path)) device.getCurrentLegs.checkNotBeingRemoved(path);
  const unopened = listTablePaths(spec).filter((path) => !device.getCurrentLegs.isOpen(path));
  await stack.colocate(unopened, device.runner.getLowerInfo().placement?.thread ?? null);
  return OpenLegs.open(unopened, {
    ...environment,
    upper: device.name,
    stack,
    readOnly: device.definition.readOnly && !isMirrorTable(spec),
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    cache: device.definition.cache,
    blockBytes: device.definition.blockBytes,
    writer: device.getCurrentLegs.writer,
    dirtyLog: toDirtyLogOptions(findLogPath(text)),
  });
}

/** What can be wrong with the next table is told now. */
function dryRunNextTable(
  device: Device,
  definition: DeviceDefinition,
  added: OpenLegs,
  plan: MirrorPlan | null,
  { environment }: DeviceContext,
): void {
  const legs = device.getCurrentLegs.mergedView(
    added,
    listTablePaths(parseTableText(definition.table.join('\n'))),
  );
  const table = dryRunTable(definition, legs, plan, environment);
  const block = table.limits.logicalBlockSize;
  const advertisedBytes = device.exported.logicalBlockBytes;
  if (block <= advertisedBytes) return;
  throw new ControlError(
    'bad-table',
    `cannot increase the logical block size of ${definition.name} from ${advertisedBytes} to ${block} ` +
      'bytes, because clients rely on it. Remove the device and create it again',
  );
}

/**
 * `reload` where the live table or the next one is a mirror with the native log. What its legs say of each other, and
 * the map on them, is true of this one table. So it goes on with that, and no other table comes or goes.
 */

/**
 * True: the next table is the native set that is there. False: neither is native.
 * @throws ControlError would-lose-data: of a native set; unsupported: to one
 */
export function checkSameNativeMirror(name: string, live: string, next: string): boolean {
  const isNative = isNativeTable(live);
  if (!isNative && !isNativeTable(next)) return false;
  // `sync` wants everything copied again.
  if (
    getMirrorSignature(live) === getMirrorSignature(next) &&
    parseMirrorLine(next)?.args.sync !== 'sync'
  )
    return true;
  throw new ControlError(
    isNative ? 'would-lose-data' : 'unsupported',
    `cannot reload device ${name}: a mirror with the native log stores its layout in ` +
      'the superblocks, so a reload cannot change it. Use dmio leg, dmio resize or dmio ' +
      'resync, or remove the device and create it again',
  );
}

function getMirrorSignature(table: string): string {
  const mirror = isNativeTable(table) ? parseMirrorLine(table) : null;
  const paths = mirror?.args.legs.map(({ path }) => path);
  return JSON.stringify([mirror?.sectors, mirror?.args.regionSectors, paths]);
}
