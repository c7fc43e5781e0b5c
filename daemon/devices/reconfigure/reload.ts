/**
 * Implements `dmio reload`, `clear`, `suspend` and `resume`, with the semantics of dmsetup. A
 * device has a live table, and may have an inactive table that `reload` has validated and the next
 * `resume` activates.
 *
 * Suspending queues new requests, waits for those in flight, flushes, and marks a mirror as clean.
 * Resuming with an inactive table takes these steps:
 *
 * 1. Suspend the device if necessary, and freeze it, which stops the mirror's superblock updates.
 *    "Thawing" undoes the freeze.
 * 2. Derive the states of the new table's legs (reload-leg-states.ts), and write them to a new
 *    mirror state file, the file that records which legs are in sync.
 * 3. Replace the device record, the JSON file that contains the table and identifies the state
 *    file.
 * 4. Swap the table in the I/O thread, and resume I/O.
 * 5. Close the legs that only the old table used.
 *
 * Step 3 is atomic, so after a crash the daemon finds either the old table with the matching state
 * file or the new table with the matching state file.
 *
 * A leg is a backing store, and a leg's key is the persistent identity of the file or disk. A lower
 * device is another device of this daemon that serves as a leg. A "native" mirror has superblocks
 * on the legs, and can be reloaded only with an equivalent table, which changes nothing. A `disk`
 * log is a dirty-region log on a separate device, in the format of the kernel's dm-mirror.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { errnoName } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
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
 * Validates a table, opens the new legs, and stores the table as the inactive table in place of any
 * earlier one. The live table is not affected.
 * @param force accept legs that are stale or contain other data, and let the resume proceed after a
 *   failed flush
 * @param isNewTailZeroed the device grows, and the added space reads as zeros on every leg
 * @throws ControlError if the table is refused. The device then has no inactive table.
 */
export async function loadTable(
  device: Device,
  tableText: string,
  force: boolean,
  context: DeviceContext,
  isNewTailZeroed = false,
): Promise<void> {
  await clearInactiveTable(device);
  // The table comes from the user or from resize.ts, which passes the live table with a larger
  // size.
  const spec = parseTableText(tableText);
  const lines = splitTableLines(tableText);
  const text = lines.join('\n');
  const paths = listTablePaths(spec);
  const liveText = await getLiveTable(device);
  const live = parseTableText(liveText);
  if (checkSameNativeMirror(device.name, liveText, text)) {
    const { definition, currentLegs } = device;
    const addedLegs = OpenLegs.empty(currentLegs.loop);
    const next = { definition, addedLegs, foreignMetadata: [], spec, lines, force, context };
    device.inactive = { ...next, isSameMirror: true };
    return;
  }
  checkShrinkAllowed(device, live, spec, context.stack);
  checkRegionCount(text);
  if (isMirrorTable(spec)) await checkNoDuplicateLegs(paths);
  const mirror = await device.runner.call('get-leg-states', null);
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
      const logPath = findLogPath(text);
      const dataPaths = addedPaths.filter((path) => path !== logPath);
      await checkNoSignature(addedLegs, dataPaths, RELOAD_OVERWRITE_HINT);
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
    const table = { definition, addedLegs, foreignMetadata, spec, lines, force, context };
    device.inactive = { ...table, isNewTailZeroed, isSameMirror: false };
  } catch (error) {
    await addedLegs.rollBack();
    throw error;
  }
}

const RELOAD_OVERWRITE_HINT = 'the mirror may overwrite it. To load the table anyway, use --force';

/** Discards the inactive table, if any, and closes the legs that were opened for that table. */
export async function clearInactiveTable(device: Device): Promise<void> {
  const { inactive } = device;
  device.inactive = null;
  await inactive?.addedLegs.close();
}

/**
 * Refuses a command that suspends and resumes the device internally, because that would end the
 * operator's suspension.
 * @param action completes "cannot ... NAME", for example "resize"
 * @throws ControlError with code `busy`
 */
export function checkNotSuspended({ name, isSuspended }: Device, action: string): void {
  if (!isSuspended) return;
  throw new ControlError(
    'busy',
    `cannot ${action} ${name}: it is suspended. To resume it, run: dmio resume ${shellQuote(name)}`,
  );
}

/**
 * Suspends I/O, and flushes if `flush` is set. Does nothing if the device is already suspended.
 * @throws ControlError with code `busy` if the flush would block on a suspended lower device
 */
export async function suspendDevice(device: Device, flush: boolean): Promise<void> {
  if (device.isSuspended) return;
  if (flush) await checkNoSuspendedLower(device);
  await device.runner.call('suspend', { flush });
  device.isSuspended = true;
  device.isSuspendedNoFlush = !flush;
}

/**
 * Activates the inactive table, if there is one, resumes I/O, and closes the legs that only the old
 * table used.
 * @throws ControlError if the table cannot be activated. The live table then stays in effect, and
 *   the device remains suspended if it was suspended before the call.
 */
export async function resumeDevice(device: Device): Promise<void> {
  const { inactive } = device;
  if (inactive !== null) {
    const wasSuspended = device.isSuspended;
    // If the table was loaded with `--force`, suspend without a flush, so that a failed flush
    // cannot prevent the swap. The later `freeze` call still flushes, and only reports a failure.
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
    await device.currentLegs.closeOthers(listTablePaths(inactive.spec));
}

/**
 * Resumes I/O without changing the table. Does nothing if the device is not suspended. First
 * completes any mirror restart or rewrite of the device record that an earlier failure left
 * pending. If that fails, the device stays suspended.
 */
export async function resumeIo(device: Device): Promise<void> {
  if (!device.isSuspended) return;
  await device.pendingRestart?.();
  await restoreRecord(device);
  await device.runner.call('resume', null);
  device.isSuspended = false;
}

/**
 * Discards an inactive table that is equivalent to the live native mirror. The comparison is
 * repeated because legs may have been added or removed since the reload.
 * @throws ControlError with code `would-lose-data`
 */
async function keepNativeMirror(device: Device, inactive: InactiveTable): Promise<void> {
  checkSameNativeMirror(device.name, await getLiveTable(device), inactive.lines.join('\n'));
  device.inactive = null;
}

/**
 * Makes the inactive table of a suspended device live (steps 1 to 4), first in the device record
 * and then in the I/O thread. The checks of `loadTable` that depend on the device's state are
 * repeated.
 *
 * If the new table is a mirror, the added legs are also taken from any previous user: their NBD
 * servers reject other hosts, other mirrors' metadata is erased, and other device records give them
 * up. On success, the old state file is deleted. On failure, the old record is restored and the
 * mirror is thawed, but erased metadata stays erased. A failed flush is only logged if the table
 * was loaded with `--force` or the device was suspended with `--noflush`.
 */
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
    // Check again that the new table is safe for an upper mirror, because that mirror may have
    // re-added this device as a leg since the table was loaded.
    const after = { spec: inactive.spec, mirror: recorded };
    await checkUpperMirrorSafe(device, before, after, context.stack);
    if (record !== null && !inactive.force) await checkNoDataLoss(runner, inactive.spec, recorded);
    const legs = device.currentLegs.mergedView(addedLegs, listTablePaths(inactive.spec));
    const log = await prepareNextLog(device, next.table.join('\n'), legs);
    // The new record must include the keys (persistent identities) of the added legs.
    for (const [path, key] of addedLegs.keys) device.currentLegs.keys.set(path, key);
    for (const path of plan === null ? [] : listTablePaths(inactive.spec)) {
      if (addedLegs.isOpen(path)) await addedLegs.claim(path, true);
      else if (!isMirrorTable(before.spec)) await device.currentLegs.claim(path, true);
    }
    // Erase other mirrors' metadata from the added legs before the record lists those legs, so that
    // a crash cannot leave a leg in two mirrors.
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
  await discardStateFile(device.currentLegs.stateFile, device.definition, context);
  device.currentLegs.stateFile = stateFile;
  const opened = [...addedLegs.devices.values()];
  device.currentLegs.adopt(addedLegs);
  // The I/O thread knows the new remote legs only after the swap, so their connections are handed
  // over now.
  for (const leg of opened) if (leg instanceof RemoteLeg) device.currentLegs.handOver(leg);
  device.definition = next;
  device.inactive = null;
}

/**
 * Returns the startup plan (the initial leg states) for the new table's mirror, or null if the
 * table is not a mirror. The mirror gets a new UUID. The counter of its superblock updates starts
 * at 2, because 1 marks a newly created mirror, and this mirror continues from the old table.
 */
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

/**
 * Closes and deletes a mirror state file that no table uses. A failed deletion is ignored, because
 * the daemon removes unreferenced files from its state directory at startup.
 */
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

/**
 * Returns the keys of the legs that the new mirror takes ownership of. If the live table is not a
 * mirror, this includes the legs that are already open, because only mirrors own their legs.
 */
function getAddedLegKeys(
  { currentLegs }: Device,
  live: TableSpec,
  { spec, addedLegs }: Pick<InactiveTable, 'spec' | 'addedLegs'>,
): ReadonlyMap<string, LegKey> {
  if (isMirrorTable(live)) return addedLegs.keys;
  const paths = listTablePaths(spec);
  return new Map([...currentLegs.keys, ...addedLegs.keys].filter(([path]) => paths.includes(path)));
}

/**
 * Refuses the inactive table if it relies on a leg that the live table has since closed or removed.
 * Such a leg may now be in other use or be kept as a backup, so the leg must be validated again.
 * @throws ControlError with code `would-lose-data`
 */
function checkLegsStillOpen(
  { name, currentLegs }: Device,
  live: readonly string[],
  { spec, addedLegs }: InactiveTable,
): void {
  const released = listTablePaths(spec).find(
    (path) => !addedLegs.isOpen(path) && !(live.includes(path) && currentLegs.isOpen(path)),
  );
  if (released === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `leg ${released} of ${name} was closed after the inactive table was loaded. Load the table again`,
  );
}

/**
 * Asks the running mirror whether the legs that the new table trusts hold all current data. An
 * in-sync leg can have unreadable regions, which only the running mirror knows about.
 * @throws ControlError with code `would-lose-data`
 */
async function checkNoDataLoss(
  runner: Runner,
  spec: TableSpec,
  recorded: SuperblockUpdate | null,
): Promise<void> {
  const inSync = recorded?.legs.filter(({ state }) => state === 'in-sync');
  const legs = inSync?.map(({ path }) => path) ?? listTablePaths(spec);
  await runner.call('check-sync-sources', { legs });
}

/**
 * Recovers from a failed swap by writing the live table back to the device record. The mirror is
 * thawed even if that write fails, because the mirror must be able to record leg changes while the
 * device stays suspended.
 * @throws ControlError with code `io`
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
 * Rewrites the device record with the live table if a failed swap may have changed the record. This
 * must succeed before I/O resumes or another swap starts. Otherwise a crash would start the
 * abandoned table, whose state file knows nothing of later writes.
 * @throws ControlError with code `io`
 */
async function restoreRecord(device: Device): Promise<void> {
  const { recordWriter, definition, runner } = device;
  if (!device.isRecordUncertain) return;
  const mirror = await runner.call('get-leg-states', null);
  await recordWriter?.replace(definition, mirror?.legs ?? []);
  device.isRecordUncertain = false;
}

/**
 * If the new table has a different `disk` log, checks that the log device may be initialized.
 * Writes nothing.
 */
async function checkNextLog(
  device: Device,
  spec: TableSpec,
  text: string,
  force: boolean,
  added: OpenLegs,
): Promise<void> {
  const log = parseDiskLogMirror(text);
  if (log === undefined || (await isSameLog(device, log))) return;
  await loadDiskLog(log, device.currentLegs.mergedView(added, listTablePaths(spec)), 'new', force);
}

/**
 * Prepares the `disk` log of the new table. If the log device and region size are unchanged,
 * returns the existing content, whose bits are still valid. Otherwise initializes the log and
 * returns null. The new mirror then treats all regions as dirty unless the old mirror was clean.
 * Also returns null if there is no such log.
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

/** Returns true if the live table has a `disk` log with the same path and region size. */
async function isSameLog(device: Device, next: DiskLogMirrorLine): Promise<boolean> {
  const live = parseDiskLogMirror(await getLiveTable(device));
  return live?.path === next.path && live.args.regionSectors === next.args.regionSectors;
}

/**
 * Returns the live table from the I/O thread. Unlike `Device.definition`, it reflects legs that
 * were added or removed.
 */
async function getLiveTable(device: Device): Promise<string> {
  return (await device.tableLines()).join('\n');
}

/**
 * Refuses to shrink a device that is in use, because NBD cannot notify clients of a smaller size.
 * @throws ControlError with code `busy`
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

/** Opens the legs and log device of the new table that the device does not already have open. */
async function openAddedLegs(
  device: Device,
  live: readonly string[],
  spec: TableSpec,
  text: string,
  { environment, stack }: DeviceContext,
): Promise<OpenLegs> {
  for (const path of listTablePaths(spec))
    if (!live.includes(path)) device.currentLegs.checkNotBeingRemoved(path);
  const unopened = listTablePaths(spec).filter((path) => !device.currentLegs.isOpen(path));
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
    writer: device.currentLegs.writer,
    dirtyLog: toDirtyLogOptions(findLogPath(text)),
  });
}

/**
 * Builds the new table without starting it, so that `reload` reports any errors. Also refuses a
 * larger logical block size.
 */
function dryRunNextTable(
  device: Device,
  definition: DeviceDefinition,
  added: OpenLegs,
  plan: MirrorPlan | null,
  { environment }: DeviceContext,
): void {
  const legs = device.currentLegs.mergedView(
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
 * Returns true if both tables describe the same native mirror, and false if neither is a native
 * mirror. Any other combination is refused, because the superblocks and bitmaps on the legs are
 * valid for only one layout.
 * @throws ControlError with code `would-lose-data` if the live table is native; with code
 *   `unsupported` if only the new table is
 */
function checkSameNativeMirror(name: string, live: string, next: string): boolean {
  const isNative = isNativeTable(live);
  if (!isNative && !isNativeTable(next)) return false;
  // Accept the new table if it describes the same mirror, unless it has the `sync` argument, which
  // requests a full resync.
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

/** Returns a string that is equal for native mirrors with the same size, region size and legs. */
function getMirrorSignature(table: string): string {
  const mirror = isNativeTable(table) ? parseMirrorLine(table) : null;
  const paths = mirror?.args.legs.map(({ path }) => path);
  return JSON.stringify([mirror?.sectors, mirror?.args.regionSectors, paths]);
}
