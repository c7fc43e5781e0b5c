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
import { rulesOf, type DeviceIdentity } from '../../state/device-record.ts';
import { reasonOf } from '../../os/system-error.ts';
import { eraseLegs } from '../../legs/metadata.ts';
import {
  adoptSet,
  createdBytes,
  formatOnLegs,
  isAdopting,
  isNativeRequest,
  withChecksums,
  withLogOfLegs,
  type NativeMade,
} from './write-metadata.ts';
import { planNew, planOfRecord, tableOfPlan } from '../assemble/plan.ts';
import type { Device } from '../device.ts';
import {
  forgetServed,
  loggedMirrorOf,
  lookAtLog,
  newLogBytes,
  NO_LOG,
  refuseWithoutRoom,
  settleLog,
} from '../../runtime/dm-log.ts';
import { refuseManyRegions } from '../../table/geometry.ts';
import { laidOnRecord } from '../checks/grown-legs.ts';
import { OverwrittenSectors } from '../../legs/undo-log.ts';
import { probeOrFail, refuseDifferentContent, refuseForeignContent } from '../../legs/content.ts';
import { OpenLegs, type LogLength } from '../../legs/open-legs.ts';
import { refuseTruncation } from './kept-data.ts';
import { lostTruth, type NewLegs } from './check-source.ts';
import { forReading, isReadOnlyMirror, readablePlan } from '../assemble/read-only.ts';
import { refuseKnown } from '../checks/ownership.ts';
import {
  cacheOf,
  checkLegTimeouts,
  checkRequest,
  folderOf,
  linearTable,
  logDeviceOf,
  mirrorTable,
  pathsOfRequest,
  regionSectorsOf,
} from './spec.ts';
import type { DeviceRequest } from './spec.ts';
import { tryTable } from '../assemble/start-runtime.ts';
import {
  isMirror,
  legPathsOf,
  linesOf,
  logPathOf,
  loneLegError,
  pathsOf,
  readTable,
} from '../../table/table.ts';
import { refuseTwins } from '../../legs/names.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import type { BuildContext } from '../context.ts';
import { fitPlan, logOptions, start } from '../assemble/activate.ts';
import { markedOf, refuseMarked, type Marked } from '../checks/foreign-metadata.ts';
import {
  forgetReplaced,
  planInFolder,
  refuseKnownSet,
  setInFolder,
} from '../assemble/external-metadata.ts';

export interface Built {
  readonly device: Device;
  readonly createdLegs: readonly string[];
}

/**
 * A device that was not before. When this fails, nothing has changed.
 * @throws ControlError
 */
export async function buildNew(asked: DeviceRequest, context: BuildContext): Promise<Built> {
  checkRequest(asked);
  if (isReadOnlyMirror(asked)) return buildReadOnly(asked, context);
  const lost = await lostTruth(asked);
  const folder = folderOf(asked);
  // Legs with metadata say more, when they are open; so does the folder that has it.
  if (lost !== undefined && !isNativeRequest(asked) && folder === null) throw lost;
  const legs = await openNew(asked, context);
  try {
    const inFolder = folder === null ? null : await startInFolder(asked, folder, legs);
    if (lost !== undefined && folder !== null && inFolder === null) throw lost;
    const marked = await markedOf(legs, pathsOfRequest(asked), laidOnRecord(context.store));
    const request = withChecksums(withLogOfLegs(asked, marked), marked);
    // Made a moment ago, all of them: zeros everywhere.
    const areCreated = pathsOfRequest(request).every((path) => legs.created.includes(path));
    const areEqual = areCreated || (request.mirror !== undefined && request.assumeClean);
    checkLegTimeouts(request, pathsOfRequest(request));
    if (!isAdopting(request, marked) && inFolder === null) {
      refuseLone(request);
      refuseKnown(request, legs, context.store);
    }
    const made = await nativeOf(request, legs, { areAll: areCreated, lost }, marked);
    const kept = new OverwrittenSectors();
    try {
      const there = made?.plan ?? inFolder;
      const table = there === null ? await tableOf(request, legs) : tableOfPlan(there, folder);
      const log = loggedMirrorOf(table);
      const rule = request.table === undefined ? 'new' : 'by-word';
      const isForced = request.content.kind === 'take' && request.source !== 'config';
      const found = log === undefined ? NO_LOG : await lookAtLog(log, legs, rule, isForced);
      const plan = there ?? planUnmarked(request, table, areEqual, found.record);
      const identity = identityOf(request, table, plan);
      // What a daemon without a state directory has remembered says more than what legs look like.
      const isUnknown = there === null && found.record === null && plan !== null;
      if (isUnknown) await refuseContent(request, legs, legPathsOf(table), marked);
      if (found.record !== null) await refuseContentOfAddedLegs(request, legs, found.record);
      const isShrinking = log !== undefined && log.sectors < (found.recordedSectors ?? 0);
      if (isUnknown || isShrinking) await refuseTruncation(request, legs, table, marked);
      if (made === null && plan !== null) await legs.takeOver();
      // Taken by force: from now on they are no legs of another set.
      if (isUnknown && marked.length > 0) {
        tryTable(identity, legs, plan, context.environment);
        await kept.keepSuperblocks(marked);
        await eraseLegs(marked);
      }
      if (log !== undefined) {
        if (context.store === null) refuseWithoutRoom(log, legs);
        if (found.record === null) await forgetServed(log, legs, kept);
        await settleLog(log, legs, found, kept);
      }
      if (plan !== null) await fitPlan(legs, plan, null);
      const how = { plan, log: found.bytes, thread: null, recording: 'new' } as const;
      const device = await start(identity, legs, context, how);
      // From now on the state directory says it.
      if (log !== undefined && context.store !== null) await forgetServed(log, legs);
      if (folder !== null) await forgetReplaced(folder, legPathsOf(table), identity.setUuid);
      await makeAgain(device, made?.gone ?? [], context.environment.log);
      return { device, createdLegs: [...legs.created] };
    } catch (error) {
      await kept.restore();
      await made?.undo();
      throw error;
    }
  } catch (error) {
    await legs.undo();
    throw error;
  }
}

/** A mirror whose legs are only read. */
async function buildReadOnly(request: DeviceRequest, context: BuildContext): Promise<Built> {
  const { mirror: paths = [] } = request;
  const legs = await openNew({ ...request, createHint: '' }, context);
  try {
    const found = await readablePlan(paths, legs, randomUUID());
    if (found === null) refuseKnown(request, legs, context.store);
    const asked = { ...request, log: 'core' };
    const table =
      found === null
        ? await tableOf(asked, legs)
        : mirrorTable(asked, found.assembly.ruler.dataSectors);
    const unmarked = planUnmarked(asked, table, request.assumeClean, null);
    const plan = found ?? (unmarked && forReading(unmarked));
    const how = { plan, log: null, thread: null, recording: 'new' } as const;
    const device = await start(identityOf(asked, table, plan), legs, context, how);
    return { device, createdLegs: [] };
  } catch (error) {
    await legs.undo();
    throw error;
  }
}

function identityOf(request: DeviceRequest, table: string, plan: SetPlan | null): DeviceIdentity {
  const { name, source, readOnly } = request;
  return {
    name,
    source,
    table: linesOf(table),
    readOnly,
    ...rulesOf(request),
    cache: cacheOf(request.cache, pathsOf(readTable(table))),
    setUuid: plan?.assembly.ruler.setUuid ?? null,
  };
}

/** How a mirror starts whose legs carry nothing; null: it is none. */
function planUnmarked(
  { name, writeMostly }: DeviceRequest,
  table: string,
  areEqual: boolean,
  known: MirrorRecord | null,
): SetPlan | null {
  if (!isMirror(readTable(table))) return null;
  refuseManyRegions(table);
  if (known === null) return planNew(name, table, areEqual, writeMostly);
  return planOfRecord(name, table, known, known.seen?.sequence ?? 2);
}

/** The mirror runs without these legs; one that cannot be made keeps nobody from it. */
async function makeAgain(device: Device, gone: readonly string[], log: Log): Promise<void> {
  for (const leg of gone) {
    try {
      await device.changes.readd(leg, 'operator', true);
    } catch (error) {
      log.error({ device: device.name, leg, why: reasonOf(error) }, 'cannot recreate the leg');
    }
  }
}

/**
 * A line that a mirror had which was down to one leg is meant; of a new one it is a mistake.
 * @throws ControlError bad-table
 */
function refuseLone({ table = '', content, source }: DeviceRequest): void {
  const isForced = content.kind === 'take' && source !== 'serve';
  const problem = table === '' || isForced ? undefined : loneLegError(table);
  if (problem === undefined) return;
  const way = 'to recreate a mirror that was reduced to this leg, use --force';
  throw new ControlError('bad-table', `${problem}; ${way}`);
}

/** The metadata of a set with the native log: written, or found. Null: another log. */
async function nativeOf(
  request: DeviceRequest,
  legs: OpenLegs,
  fresh: NewLegs,
  marked: readonly Marked[],
): Promise<NativeMade | null> {
  if (!isNativeRequest(request)) return null;
  const paths = pathsOfRequest(request);
  const blocks = legs.blocksAt(paths);
  if (isAdopting(request, marked)) {
    // What is refused takes nothing from the host that has the legs.
    const adopted = await adoptSet(request, legs, blocks, marked);
    if (!paths.some(isLegUri)) return adopted;
    await legs.takeOverAnew();
    return adoptSet(request, legs, legs.blocksAt(paths), marked);
  }
  if (request.metadata === 'start') {
    throw new ControlError(
      'bad-leg',
      `leg ${paths[0] ?? ''} has no dmiod superblock. To create a new mirror, use --create --size SIZE`,
    );
  }
  await refuseContent(request, legs, paths, marked);
  await legs.takeOver();
  return formatOnLegs(request, legs, blocks, marked, fresh);
}

/**
 * The mirror of these legs that the folder has, if it is to be started; null: a new one is to be made.
 * @throws ControlError
 */
async function startInFolder(
  request: DeviceRequest,
  folder: string,
  legs: OpenLegs,
): Promise<SetPlan | null> {
  const paths = pathsOfRequest(request);
  const word = setInFolder(folder, paths);
  if (request.metadata === 'new') {
    if (word !== null && request.content.kind !== 'take') refuseKnownSet(word, folder, paths);
    return null;
  }
  if (word !== null) return planInFolder(word, folder, legs);
  if (request.metadata === 'start-or-new') return null;
  throw new ControlError(
    'bad-leg',
    `${folder} contains no mirror state file for ${paths.join(', ')}. To ` +
      'create a new mirror, use --create --size SIZE',
  );
}

async function openNew(
  request: DeviceRequest,
  { environment, stack }: BuildContext,
): Promise<OpenLegs> {
  const { mirror, linear, table, sizeBytes, mayCreate } = request;
  const spec = table === undefined ? null : readTable(table);
  const log = logDeviceOf(request.log);
  const named = mirror === undefined || log === null ? mirror : [...mirror, log];
  const paths = named ?? (linear === undefined ? pathsOf(spec ?? readTable('')) : [linear]);
  const isNewMirror = mirror !== undefined || (spec !== null && isMirror(spec));
  if (isNewMirror) {
    await refuseTwins(paths.map((path) => (isLegUri(path) ? path : resolve(path))));
  }
  await stack.gather(paths, null);
  const createBytes = mayCreate && sizeBytes !== undefined ? sizeBytes : null;
  const createHint = table === undefined ? request.createHint : '';
  return OpenLegs.open(paths, {
    ...environment,
    upper: request.name,
    stack,
    readOnly: request.readOnly && (!isNewMirror || isReadOnlyMirror(request)),
    cache: cacheOf(request.cache, paths),
    createBytes: createBytes === null ? null : createdBytes(request, createBytes),
    createHint,
    mayBeMissing: false,
    dirtyLog: logOptions(log ?? logPathOf(table ?? ''), newLogLength(request), createHint),
  });
}

/**
 * How long a log is made that is not there. `create` begins it anew in any case; elsewhere it may be that of a
 * set, and is made only with the legs. Null: it must be there.
 */
function newLogLength(request: DeviceRequest): LogLength | null {
  const { mayCreate, source, sizeBytes, table, regionSizeBytes } = request;
  const isNew = source === 'create' && table === undefined;
  if (!mayCreate || (sizeBytes === undefined && !isNew)) return null;
  return (legs) => {
    const named = loggedMirrorOf(table ?? '');
    if (named !== undefined) return newLogBytes(named.sectors, named.args.regionSectors);
    const sectors = sectorsFloor(
      sizeBytes ?? Math.min(...legs.lengths().map(({ bytes }) => bytes)),
    );
    return newLogBytes(sectors, regionSectorsOf(regionSizeBytes, sectors));
  };
}

/** What a table names but its log. */
async function refuseContent(
  request: DeviceRequest,
  legs: OpenLegs,
  paths: readonly string[],
  marked: readonly Marked[],
): Promise<void> {
  const { content } = request;
  if (content.kind === 'take') {
    if (request.source === 'serve') await refuseUnrelatedContent(request, legs, paths);
    return;
  }
  const [first = '', ...others] = paths;
  const { remedy, remedyOfFirst = remedy } = { remedyOfFirst: undefined, ...content };
  refuseMarked(marked, paths, marked[0]?.path === first ? remedyOfFirst : remedy);
  switch (content.kind) {
    case 'refuse':
      // What would be lost is told before what stays.
      await refuseForeignContent(legs, others, remedy);
      await refuseForeignContent(legs, [first], remedyOfFirst, true);
      return;
    case 'refuse-different':
      await refuseDifferentContent(legs, paths, { allowsStale: false, remedy });
  }
}

const WIPE_REMEDY = 'the mirror would overwrite it; if it is not needed, erase it with wipefs -a';

/** A leg that the record in a disk log does not list gets a full resync, so that leg must not hold unrelated data. */
async function refuseContentOfAddedLegs(
  { content, source }: DeviceRequest,
  legs: OpenLegs,
  record: MirrorRecord,
): Promise<void> {
  if (content.kind === 'take' && source === 'create') return;
  const inSync = record.legs.filter(({ state }) => state === 'in-sync').slice(0, 1);
  const added = record.legs.filter(({ uuid }) => uuid === '');
  const paths = [...inSync, ...added].map(({ path }) => path);
  await refuseDifferentContent(legs, paths, { allowsStale: true, remedy: WIPE_REMEDY });
}

/**
 * `serve --create` keeps the data of the first leg and overwrites older copies of that data. It is not `--force`, so it
 * does not overwrite unrelated data on another leg or on the log device.
 */
async function refuseUnrelatedContent(
  request: DeviceRequest,
  legs: OpenLegs,
  paths: readonly string[],
): Promise<void> {
  const remedy = WIPE_REMEDY;
  await refuseDifferentContent(legs, paths, { allowsStale: true, remedy });
  const log = logDeviceOf(request.log) ?? logPathOf(request.table ?? '') ?? '';
  const device = legs.devices.get(log);
  const found = device && (await probeOrFail(device, `log ${log}`));
  if (found === undefined) return;
  throw new ControlError('would-lose-data', `log ${log} contains ${found.description}; ${remedy}`);
}

/** The lines of the device, whose size is now known. */
async function tableOf(request: DeviceRequest, legs: OpenLegs): Promise<string> {
  if (request.table !== undefined) return request.table;
  const lengths = legs.lengths(logDeviceOf(request.log));
  const sizeBytes = request.sizeBytes ?? Math.min(...lengths.map(({ bytes }) => bytes));
  const small = lengths.find(({ bytes }) => bytes < sizeBytes);
  if (small !== undefined) {
    throw new ControlError(
      'bad-leg',
      `leg ${small.name} has ${small.bytes} bytes, too small for a device of ${sizeBytes} bytes`,
    );
  }
  const sectors = sectorsFloor(sizeBytes);
  if (request.linear !== undefined) return linearTable(request.linear, sectors);
  return mirrorTable(request, sectors);
}
