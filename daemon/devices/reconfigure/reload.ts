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
import { bytesOfSectors } from '../../../core/base/units.ts';
import { errnoName } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { TableSpec } from '../../../core/dm/parse.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { DeviceIdentity } from '../../state/device-record.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { Device, InactiveTable } from '../device.ts';
import {
  forgetServed,
  loggedMirrorOf,
  lookAtLog,
  NO_LOG,
  settleLog,
  type LoggedMirror,
} from '../../runtime/dm-log.ts';
import { refuseManyRegions } from '../../table/geometry.ts';
import { refuseOtherContent } from './reload-stacked.ts';
import { refuseForeignContent } from '../../legs/content.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { eraseLegs } from '../../legs/metadata.ts';
import { noteTaken, refuseStale } from '../checks/ownership.ts';
import type { Runner } from '../../runtime/runner.ts';
import { tryTable } from '../assemble/start-runtime.ts';
import { refuseHeld, type Stack } from '../../legs/stack.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import { planOfRecord } from '../assemble/plan.ts';
import { logOptions, openSetFile, setFilesOf } from '../assemble/activate.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { succeed, type Before } from './reload-leg-states.ts';
import {
  isMirror,
  linesOf,
  logPathOf,
  pathsOf,
  readTable,
  isNativeTable,
  mirrorLineOf,
} from '../../table/table.ts';
import { refuseTwins } from '../../legs/names.ts';
import type { BuildContext } from '../context.ts';
import { markedOf, refuseMarked } from '../checks/foreign-metadata.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/**
 * `reload`: checks everything and opens what is new. The live table goes on. A table loaded before
 * gives way to this one.
 * @throws ControlError the device is as it was, without a loaded table
 */
export async function load(
  device: Device,
  asked: string,
  force: boolean,
  context: BuildContext,
  endsAlike = false,
): Promise<void> {
  await clear(device);
  // Also the live table with another length: resize.ts.
  const spec = readTable(asked);
  const lines = linesOf(asked);
  const text = lines.join('\n');
  const paths = pathsOf(spec);
  const liveText = await liveTable(device);
  const live = readTable(liveText);
  if (isSameNativeSet(device.name, liveText, text)) {
    const { identity, legs } = device;
    const added = OpenLegs.none(legs.loop);
    const next = { identity, added, marked: [], spec, lines, force, context };
    device.inactive = { ...next, isSameSet: true };
    return;
  }
  refuseSmaller(device, live, spec, context.stack);
  refuseManyRegions(text);
  if (isMirror(spec)) await refuseTwins(paths);
  const mirror = await device.runner.call('mirror-record', null);
  const record = succeed(device.name, { spec: live, mirror }, { spec, lines, force, endsAlike });
  const added = await openAdded(device, pathsOf(live), spec, text, context);
  try {
    const next = { spec, mirror: record };
    await refuseOtherContent(device, { spec: live, mirror }, next, context.stack);
    const news = [...added.devices.keys(), ...added.stacked.keys()];
    const marked = isMirror(spec) ? await markedOf(added, news) : [];
    if (isMirror(spec) && !force) {
      refuseMarked(marked, [], OVERWRITES);
      const log = logPathOf(text);
      await refuseForeignContent(
        added,
        news.filter((path) => path !== log),
        OVERWRITES,
      );
    }
    await lookAtNext(device, spec, text, force, added);
    const truth = record?.legs.filter(
      ({ path, state }) => state === 'in-sync' && (!isMirror(live) || added.isOpen(path)),
    );
    if (context.store !== null && !force) {
      const believed = truth?.map(({ path }) => path) ?? [];
      const keys = newKeys(device, live, { spec, added });
      refuseStale(context.store, { legs: paths, believed }, keys);
    }
    const identity = { ...device.identity, table: lines };
    const plan = planOf(device.name, text, record);
    tryOut(device, identity, added, plan, context);
    const table = { identity, added, marked, spec, lines, force, endsAlike, context };
    device.inactive = { ...table, isSameSet: false };
  } catch (error) {
    await added.undo();
    throw error;
  }
}

const OVERWRITES = 'the mirror may overwrite it. To load the table anyway, use --force';

/** `clear`: the loaded table is forgotten, what was opened for it is closed. */
export async function clear(device: Device): Promise<void> {
  const { inactive } = device;
  device.inactive = null;
  await inactive?.added.close();
}

/** @throws ControlError busy: a device below it is suspended */
export async function suspend(device: Device, flush: boolean): Promise<void> {
  if (device.isSuspended) return;
  if (flush) await refuseHeld(device);
  await device.runner.call('suspend', { flush });
  device.isSuspended = true;
  device.isUnflushed = !flush;
}

/** @throws ControlError the live table is as it was, suspended if it was */
export async function resume(device: Device): Promise<void> {
  const { inactive } = device;
  if (inactive !== null) {
    const wasSuspended = device.isSuspended;
    // `freeze` flushes, too, and says what may be lost.
    await suspend(device, !inactive.force);
    try {
      if (inactive.isSameSet) await keep(device, inactive);
      else await replace(device, inactive);
    } catch (error) {
      if (!wasSuspended) await goOn(device);
      throw error;
    }
  }
  await goOn(device);
  if (inactive?.isSameSet === false) await device.legs.closeOthers(pathsOf(inactive.spec));
}

export async function goOn(device: Device): Promise<void> {
  if (!device.isSuspended) return;
  await device.unfinished?.();
  await restoreRecord(device);
  await device.runner.call('resume', null);
  device.isSuspended = false;
}

/** Legs may have come and gone since the table was loaded. @throws ControlError would-lose-data */
async function keep(device: Device, inactive: InactiveTable): Promise<void> {
  isSameNativeSet(device.name, await liveTable(device), inactive.lines.join('\n'));
  device.inactive = null;
}

/** The device is suspended: its next table becomes the live one, on record first. */
async function replace(device: Device, inactive: InactiveTable): Promise<void> {
  const { runner, recorder } = device;
  const { identity: asked, added, marked, context } = inactive;
  await restoreRecord(device);
  const mayLose = inactive.force || device.isUnflushed;
  const { record, eventNr, errno } = await runner.call('freeze', { mayLose });
  if (errno !== 0) {
    const why = errnoName(errno);
    device.log.error(
      { device: device.name, why },
      'the table was replaced after a failed flush; recent writes may be lost',
    );
  }
  const before: Before = { spec: readTable(await liveTable(device)), mirror: record };
  let setFile: FileDevice | null = null;
  let next: DeviceIdentity = asked;
  try {
    refuseSmaller(device, before.spec, inactive.spec, context.stack);
    refuseGone(device, pathsOf(before.spec), inactive);
    const recorded = succeed(device.name, before, inactive);
    const plan = planOf(device.name, asked.table.join('\n'), recorded);
    next = { ...asked, setUuid: setOf(plan) };
    // The mirror above may have taken it in again since the table was loaded.
    const after = { spec: inactive.spec, mirror: recorded };
    await refuseOtherContent(device, before, after, context.stack);
    if (record !== null && !inactive.force) await refuseLoss(runner, inactive.spec, recorded);
    const legs = device.legs.with(added, pathsOf(inactive.spec));
    const log = await nextLog(device, next.table.join('\n'), legs);
    // The record that names them says which files and disks they are.
    for (const [path, key] of added.keys) device.legs.keys.set(path, key);
    for (const path of plan === null ? [] : pathsOf(inactive.spec)) {
      if (added.isOpen(path)) await added.claim(path, true);
      else if (!isMirror(before.spec)) await device.legs.claim(path, true);
    }
    // Before the record names them: a crash in between must not leave them legs of two sets.
    await eraseLegs(marked);
    if (plan !== null) {
      await noteTaken(context, device.name, newKeys(device, before.spec, inactive));
    }
    legs.setFile = plan && (await openSetFile(next.table, plan, true, context));
    setFile = legs.setFile;
    await recorder?.replace(next, plan?.legs ?? []);
    await runner.swap({ identity: next, legs, plan, log, eventNr });
  } catch (error) {
    await keepLive(device);
    await leaveSet(setFile, next, context);
    throw error;
  }
  await leaveSet(device.legs.setFile, device.identity, context);
  device.legs.setFile = setFile;
  const opened = [...added.devices.values()];
  device.legs.adopt(added);
  // A thread knows remote legs since the swap: now their connections may come.
  for (const leg of opened) if (leg instanceof RemoteLeg) device.legs.handOver(leg);
  device.identity = next;
  device.inactive = null;
}

/** How the mirror of the next table starts; null: it is none. */
function planOf(name: string, table: string, record: MirrorRecord | null): SetPlan | null {
  return record === null ? null : planOfRecord(name, table, record, 2);
}

function setOf(plan: SetPlan | null): string | null {
  return plan?.assembly.ruler.setUuid ?? null;
}

/** No table has the set any more. Should its file stay, the next start removes it. */
async function leaveSet(
  file: FileDevice | null,
  { setUuid, table }: DeviceIdentity,
  { store }: BuildContext,
): Promise<void> {
  await file?.close();
  await setFilesOf(table, store)
    ?.remove(setUuid)
    .catch(() => undefined);
}

/** The legs that a mirror gets with its table: those of a linear device, too, which had only looked at them. */
function newKeys(
  { legs }: Device,
  live: TableSpec,
  { spec, added }: Pick<InactiveTable, 'spec' | 'added'>,
): ReadonlyMap<string, LegKey> {
  if (isMirror(live)) return added.keys;
  const paths = pathsOf(spec);
  return new Map([...legs.keys, ...added.keys].filter(([path]) => paths.includes(path)));
}

/**
 * What the live table has let go of since the next one was loaded is somebody else's, or a backup: it is
 * not taken back without a look at it, nor are clients given a leg that is not there.
 * @throws ControlError would-lose-data
 */
function refuseGone(
  { name, legs }: Device,
  live: readonly string[],
  { spec, added }: InactiveTable,
): void {
  const gone = pathsOf(spec).find(
    (path) => !added.isOpen(path) && !(live.includes(path) && legs.isOpen(path)),
  );
  if (gone === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `leg ${gone} of ${name} was closed after the inactive table was loaded. Load the table again`,
  );
}

/**
 * A leg in sync may have regions that it cannot read, and only the set that is there knows them.
 * @throws ControlError would-lose-data
 */
async function refuseLoss(
  runner: Runner,
  spec: TableSpec,
  recorded: MirrorRecord | null,
): Promise<void> {
  const inSync = recorded?.legs.filter(({ state }) => state === 'in-sync');
  const legs = inSync?.map(({ path }) => path) ?? pathsOf(spec);
  await runner.call('check-believed', { legs });
}

/**
 * The next table never came to be, but the record may name it. The mirror records again whatever has
 * become of that: its legs come and go while the device is suspended.
 * @throws ControlError io
 */
async function keepLive(device: Device): Promise<void> {
  device.isInDoubt = true;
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
  const { recorder, identity, runner } = device;
  if (!device.isInDoubt) return;
  const mirror = await runner.call('mirror-record', null);
  await recorder?.replace(identity, mirror?.legs ?? []);
  device.isInDoubt = false;
}

/** A log that the live table does not have must be one that may be begun anew. */
async function lookAtNext(
  device: Device,
  spec: TableSpec,
  text: string,
  force: boolean,
  added: OpenLegs,
): Promise<void> {
  const log = loggedMirrorOf(text);
  if (log === undefined || (await isSameLog(device, log))) return;
  await lookAtLog(log, device.legs.with(added, pathsOf(spec)), 'new', force);
}

/**
 * The bits of the live table's log are those of these regions: they go on. Any other log is begun
 * anew before the record names it; the record says whether legs may differ.
 */
async function nextLog(device: Device, text: string, legs: OpenLegs): Promise<Uint8Array | null> {
  const log = loggedMirrorOf(text);
  if (log === undefined) return null;
  const isSame = await isSameLog(device, log);
  if (!isSame) await forgetServed(log, legs);
  const found = isSame ? await lookAtLog(log, legs, 'recorded', false) : NO_LOG;
  await settleLog(log, legs, found);
  return found.bytes;
}

async function isSameLog(device: Device, next: LoggedMirror): Promise<boolean> {
  const live = loggedMirrorOf(await liveTable(device));
  return live?.path === next.path && live.args.regionSectors === next.args.regionSectors;
}

/** Legs of a mirror come and go: what the data plane says is the table. */
async function liveTable(device: Device): Promise<string> {
  return (await device.tableLines()).join('\n');
}

/**
 * NBD cannot tell a client that its device has become smaller; where there is none a table may.
 * @throws ControlError busy
 */
function refuseSmaller(
  { name, connections, holder }: Device,
  live: TableSpec,
  next: TableSpec,
  stack: Pick<Stack, 'attachedAs'>,
): void {
  if (next.sectors >= live.sectors) return;
  const attached = stack.attachedAs(name);
  const who =
    (holder !== null && `${holder} uses it as a leg`) ||
    (attached !== undefined && `it is attached as ${attached}`) ||
    (connections > 0 && `clients are connected`);
  if (who === false) return;
  const sizes = `device ${name} from ${bytesOfSectors(live.sectors)} to ${bytesOfSectors(next.sectors)} bytes`;
  throw new ControlError('busy', `cannot shrink ${sizes} while ${who}`);
}

async function openAdded(
  device: Device,
  live: readonly string[],
  spec: TableSpec,
  text: string,
  { environment, stack }: BuildContext,
): Promise<OpenLegs> {
  for (const path of pathsOf(spec)) if (!live.includes(path)) device.legs.refuseLeaving(path);
  const absent = pathsOf(spec).filter((path) => !device.legs.isOpen(path));
  await stack.gather(absent, device.runner.below().place?.thread ?? null);
  return OpenLegs.open(absent, {
    ...environment,
    upper: device.name,
    stack,
    readOnly: device.identity.readOnly && !isMirror(spec),
    createBytes: null,
    createHint: '',
    mayBeMissing: false,
    cache: device.identity.cache,
    blockBytes: device.identity.blockBytes,
    writer: device.legs.writer,
    dirtyLog: logOptions(logPathOf(text)),
  });
}

/** What can be wrong with the next table is told now. */
function tryOut(
  device: Device,
  identity: DeviceIdentity,
  added: OpenLegs,
  plan: SetPlan | null,
  { environment }: BuildContext,
): void {
  const legs = device.legs.with(added, pathsOf(readTable(identity.table.join('\n'))));
  const table = tryTable(identity, legs, plan, environment);
  const block = table.limits.logicalBlockSize;
  const told = device.exported.logicalBlockBytes;
  if (block <= told) return;
  throw new ControlError(
    'bad-table',
    `cannot increase the logical block size of ${identity.name} from ${told} to ${block} ` +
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
export function isSameNativeSet(name: string, live: string, next: string): boolean {
  const isNative = isNativeTable(live);
  if (!isNative && !isNativeTable(next)) return false;
  // `sync` wants everything copied again.
  if (setIn(live) === setIn(next) && mirrorLineOf(next)?.args.sync !== 'sync') return true;
  throw new ControlError(
    isNative ? 'would-lose-data' : 'unsupported',
    `cannot reload device ${name}: a mirror with the native log stores its layout in ` +
      'the superblocks, so a reload cannot change it. Use dmio leg, dmio resize or dmio ' +
      'resync, or remove the device and create it again',
  );
}

function setIn(table: string): string {
  const mirror = isNativeTable(table) ? mirrorLineOf(table) : null;
  const paths = mirror?.args.legs.map(({ path }) => path);
  return JSON.stringify([mirror?.sectors, mirror?.args.regionSectors, paths]);
}
