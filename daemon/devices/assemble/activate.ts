/**
 * Starts a device: one of the state directory, with its legs, or any whose legs are open. Table, record, export; all or
 * nothing.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { LegStatus } from '../../../core/control/status.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import { identityOf, type DeviceIdentity, type DeviceRecord } from '../../state/device-record.ts';
import { excludedOf, planFiled, planRecorded, tableWith, fitLegs } from './plan.ts';
import { Device } from '../device.ts';
import { loggedMirrorOf, newLogBytes, openRecordedLog } from '../../runtime/dm-log.ts';
import { findLegs } from '../../legs/relocate.ts';
import { LegChanges } from '../manage/commands.ts';
import { LegList } from '../manage/context.ts';
import { LegReturn } from '../manage/auto-re-add.ts';
import { OpenLegs, type LogLength, type OpenLegsOptions } from '../../legs/open-legs.ts';
import { forReading, readablePlan, wasReadOnlyMirror } from './read-only.ts';
import { keepKeysOfMissing, noteTaken } from '../checks/ownership.ts';
import { StartError } from '../failed-device.ts';
import { threadAbove, type DataThread } from '../../legs/stack.ts';
import { runHere, runInWorker, type Made } from './start-runtime.ts';
import { keepOfOut, tellWritten, writtenByOthers } from '../checks/external-writes.ts';
import { isUnnamed } from '../../state/leg-keys.ts';
import { isMirror, isNativeTable, logPathOf, pathsOf, readTable } from '../../table/table.ts';
import { metadataFolderOf } from '../../../core/dm/target-mirror.ts';
import { bytesOfSectors } from '../../../core/base/units.ts';
import { regionsOf } from '../../../core/mirror/format/describe.ts';
import { mapShape } from '../../../core/mirror/format/layout.ts';
import { SetFiles } from '../../state/mirror-state-files.ts';
import { withMap } from './external-metadata.ts';
import { controlErrorOf } from '../../legs/errors.ts';
import { refuseTwins } from '../../legs/names.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { reasonOf } from '../../os/system-error.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import { writerOf } from '../../legs/writer.ts';
import type { BuildContext } from '../context.ts';

/**
 * A record that cannot be written, on a full disk for instance: of a `new` device nothing is left; one whose legs have
 * moved `needs` it; `known`: the last one will do.
 */
type Recording = 'new' | 'needed' | 'known';

/** The open legs are those of the plan, and keep the keys that are on record. */
export async function fitPlan(
  legs: OpenLegs,
  plan: SetPlan,
  record: DeviceRecord | null,
): Promise<void> {
  await fitLegs(legs, plan);
  keepKeysOfMissing(legs, plan, record);
}

/** What the mirror of a record starts from: its legs say it, or the set file. @throws ControlError */
async function planKnown(
  record: DeviceRecord,
  mirror: MirrorRecord,
  legs: OpenLegs,
  { environment: { log }, store }: BuildContext,
): Promise<SetPlan> {
  const { name: device, setUuid, table } = record;
  const spec = readTable(table.join('\n'));
  const { written } = legs;
  if (isNativeTable(table.join('\n'))) {
    const blocks = legs.blocksAt(pathsOf(spec));
    if (blocks.size === 0) throw noLeg([...legs.missing.values()]);
    const plan = await planRecorded(blocks, { setUuid, record: mirror, device, written });
    for (const { path, reason } of excludedOf(plan)) {
      log.warn({ device, leg: path, reason }, 'ignoring a leg that does not belong to the mirror');
    }
    return plan;
  }
  const word = store?.sets.of(table).read(setUuid ?? '') ?? null;
  if (word === null) {
    const way =
      `To recreate the mirror, run dmio remove ${device} and then dmio ` +
      'create --force with the most recent leg first';
    throw new ControlError(
      'io',
      `cannot read the mirror state file, which records which legs are in sync. ${way}`,
    );
  }
  const found = await findLegs(record, mirror, spec, legs, log);
  const isReadOnly = wasReadOnlyMirror(record);
  const marked = isReadOnly ? await readablePlan(pathsOf(spec), legs, word.setUuid) : null;
  if (marked !== null) return marked;
  const plan = planFiled(word, found, (path) => legs.isOpen(path), written);
  return isReadOnly ? forReading(plan) : plan;
}

function noLeg(reasons: readonly string[]): ControlError {
  const way = 'If the legs have moved, run dmio assemble with their new paths';
  return new ControlError('no-leg', `no leg is available: ${reasons.join('; ')}. ${way}`);
}

/**
 * A device of the state directory. Legs of a mirror may be missing as long as one in sync is there.
 * @throws ControlError
 */
export async function buildRecorded(
  record: DeviceRecord,
  context: BuildContext,
  thread: DataThread | null = threadAbove(record.name, context.stack),
): Promise<Device> {
  const table = record.table.join('\n');
  const spec = readTable(table);
  const ours = pathsOf(spec).filter((path) => !isUnnamed(record.keys[path]));
  if (isMirror(spec)) await refuseTwins(ours);
  await context.stack.gather(ours, thread);
  const options: OpenLegsOptions = {
    ...context.environment,
    upper: record.name,
    stack: context.stack,
    readOnly: record.readOnly && (!isMirror(spec) || wasReadOnlyMirror(record)),
    createBytes: null,
    createHint: '',
    mayBeMissing: isMirror(spec) && record.mirror !== null,
    claims: isMirror(spec) && !wasReadOnlyMirror(record),
    out: record.mirror?.legs.flatMap(({ path, state }) => (isIn(state) ? [] : [path])) ?? [],
    dirtyLog: logOptions(logPathOf(table), null, wayWithoutLog(table)),
  };
  const legs = await OpenLegs.open(ours, {
    ...options,
    cache: record.cache,
    blockBytes: record.blockBytes,
    writer: writerOf(record.writer),
  });
  try {
    const { mirror } = record;
    const identity = identityOf(record);
    legs.written = await writtenByOthers(legs, record);
    const known = mirror === null ? null : await planKnown(record, mirror, legs, context);
    if (known === null) {
      const how = { plan: null, log: null, thread, recording: 'known' } as const;
      return await start(identity, legs, context, how);
    }
    await fitPlan(legs, known, record);
    const isAllInDoubt = known.legs.some(
      ({ reason }) => reason?.code === 'possibly-modified-externally',
    );
    const log = await openRecordedLog(record, legs, isAllInDoubt);
    const hasMap = metadataFolderOf(record.table) !== null;
    if (hasMap) legs.setFile = await openSetFile(record.table, known, false, context);
    const { setFile } = legs;
    const plan = setFile === null ? known : await withMap(known, setFile, isAllInDoubt);
    const found = { ...identity, table: tableWith(record.table, plan) };
    return await start(found, legs, context, { plan, log, thread, recording: 'known' });
  } catch (error) {
    await legs.undo();
    throw new StartError(error, legs.missing);
  }
}

/** Who is in sync is on record: a log that is lost costs a compare of everything, and no data. */
function wayWithoutLog(table: string): string {
  const log = loggedMirrorOf(table);
  if (log === undefined) return '';
  const bytes = newLogBytes(readTable(table).sectors, log.args.regionSectors);
  return `if the log is lost, create an empty one: truncate -s ${bytes} ${log.path}`;
}

/** A `disk` log among the legs of a device. */
export function logOptions(
  path: string | undefined,
  lengthOf: LogLength | null = null,
  hint = '',
): OpenLegsOptions['dirtyLog'] {
  return path === undefined ? undefined : { path, lengthOf, hint };
}

/**
 * Everything is open: puts it together, makes its record durable, shows it to clients.
 * @throws ControlError exists: its set is another device
 */
export async function start(
  asked: DeviceIdentity,
  legs: OpenLegs,
  context: BuildContext,
  how: Pick<Made, 'plan' | 'log' | 'thread'> & { readonly recording: Recording },
): Promise<Device> {
  const { plan, recording } = how;
  const { exports, store } = context;
  const { log } = context.environment;
  const identity = identityOn(legs, asked);
  legs.blockBytes = identity.blockBytes;
  const { name, setUuid } = identity;
  if (setUuid !== null) context.stack.refuseOtherOf(setUuid, name);
  const recorder = store?.recorder(identity, plan?.legs ?? [], legs.keys, legs.rests) ?? null;
  if (plan !== null && recording !== 'new') {
    keepOfOut(legs, plan.legs, store?.find(name)?.record?.left);
    tellWritten(name, plan.legs, log);
  }
  if (plan !== null && legs.setFile === null) {
    legs.setFile = await openSetFile(identity.table, plan, recording === 'new', context);
    const { setUuid: made } = plan.assembly.ruler;
    const sets = setFilesOf(identity.table, store);
    if (recording === 'new') legs.takeBackSetFile = async () => sets?.remove(made);
  }
  const made = { identity, legs, ...how };
  const running =
    context.engine === 'uring' ? await runInWorker(made, context) : runHere(made, context);
  if (recorder !== null) {
    try {
      // Durable before anybody hears of the device, where anything hangs on it.
      await recorder.saved().catch((error: unknown) => {
        if (recording !== 'known') throw error;
        log.warn({ device: name, why: reasonOf(error) }, 'cannot update the device record');
      });
      // A linear device is how one looks at a leg, and gives it back.
      const isTaker = recording === 'new' && plan !== null && !legs.isReadOnly;
      if (isTaker) await noteTaken(context, name, legs.keys);
    } catch (error) {
      if (recording === 'new') await recorder.takeBack().catch(() => undefined);
      await running.runner.settle();
      await running.runner.leave();
      throw error;
    }
  }
  exports.add(running.exported);
  // Before it runs: of a leg that fails from then on the mirror tells itself.
  const atStart = running.runner.call('snapshot', null).then(({ legs: all }) => all, none);
  running.go();
  const { exported, runner } = running;
  legs.onTakenOver = (leg, why) => void runner.call('leg-is-taken', { leg, why }).catch(none);
  const changes = new LegChanges({
    name,
    runner,
    legs,
    environment: context.environment,
    stack: context.stack,
    list: recorder === null ? null : new LegList(recorder, runner),
    record: async () => recorder?.saved(),
    noteTaken: (taken) => noteTaken(context, name, taken),
  });
  const isAutomatic = context.legReturn.isAutomatic && !legs.isReadOnly;
  const policy = { ...context.legReturn, isAutomatic };
  const legReturn = new LegReturn(name, runner, changes, policy, log);
  // A leg may have been missing, or out, from the start.
  legReturn.wake();
  void atStart.then((all) => {
    for (const leg of all.filter(({ state }) => !isIn(state))) {
      changes.wasOut(leg);
      context.onLegOut(name, leg);
    }
  });
  return new Device({ identity, exported, runner, legs, changes, legReturn, recorder, log });
}

/** With what its open legs have settled: the block that clients are told, and who it is to their servers. */
function identityOn(legs: OpenLegs, asked: DeviceIdentity): DeviceIdentity {
  const blockBytes = asked.blockBytes ?? legs.longestBlockBytes(logPathOf(asked.table.join('\n')));
  const { id, number } = legs.writer;
  return { ...asked, blockBytes, writer: { id, number } };
}

/** Where the set file of a table is; undefined: nowhere, of a private daemon. */
export function setFilesOf(
  table: readonly string[],
  store: BuildContext['store'],
): SetFiles | undefined {
  const folder = metadataFolderOf(table);
  return folder === null ? store?.sets : new SetFiles(folder);
}

/**
 * Null: it cannot be had now, and the legs say themselves who is in sync.
 * @throws ControlError io
 */
export async function openSetFile(
  table: readonly string[],
  { assembly: { ruler }, isOnLegs }: SetPlan,
  isNew: boolean,
  { store, environment: { loop, log } }: BuildContext,
): Promise<FileDevice | null> {
  const sets = setFilesOf(table, store);
  const hasMap = metadataFolderOf(table) !== null;
  const mapBytes = hasMap ? bytesOfSectors(mapShape(regionsOf(ruler)).mapSectors) : 0;
  try {
    const isKnown = !isNew && sets?.read(ruler.setUuid) !== null;
    if (!isKnown) await sets?.make(ruler, mapBytes);
    return (await sets?.open(ruler.setUuid, loop)) ?? null;
  } catch (error) {
    if (isNew || !isOnLegs) throw controlErrorOf(error);
    log.warn(
      { set: ruler.setName, why: reasonOf(error) },
      'cannot open the mirror state file; starting without it',
    );
    return null;
  }
}

/** The device has ended before it began. */
const none = (): readonly LegStatus[] => [];
