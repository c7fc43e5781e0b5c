/**
 * Implements the `disk` metadata mode: the `core` mode (core.ts) with the write-intent bitmap on a
 * separate log device, in the format of the kernel's dm-mirror (dm-log.ts).
 */
import { ControlError } from '../../../core/control/error.ts';
import { DISK_LOG_HEADER_BYTES } from '../../../core/mirror/bitmap/dm-log-format.ts';
import type { SuperblockUpdate } from '../../../core/mirror/superblock/update.ts';
import { checkCopiesOrBlank, probeOrFail } from '../../legs/content.ts';
import type { OpenLegs, OpenLegsOptions } from '../../legs/open-legs.ts';
import { keepsExternalWrites, type MirrorPlan } from '../../runtime/mirror-plan.ts';
import { checkRegionCount } from '../../table/geometry.ts';
import type { DeviceSpec } from '../../table/spec.ts';
import { planFromLegStates } from '../assemble/plan.ts';
import { refuseTruncation } from '../create/kept-data.ts';
import { type DeviceRequest, chooseDeviceSectors, chooseRegionSectors } from '../create/spec.ts';
import { chooseSpec, createOnDataLegs, planFromRecord } from './core.ts';
import {
  type DiskLog,
  checkLogFitsState,
  computeLogFileBytes,
  eraseLogLegStates,
  initializeDiskLog,
  loadDiskLog,
} from './dm-log.ts';
import type { MetadataMode, Creation, PreparedMirror } from './mode.ts';

/** Returns the mode for the log device at `path`. */
export function createDiskMode(path: string): MetadataMode {
  return {
    create: (creation) => createWithLog(creation, { ...chooseSpec(creation), path }),

    async load(record, legs, context) {
      const plan = await planFromRecord(record, legs, context);
      const [recordedKey = '', currentKey = ''] = [record.keys[path], legs.keys.get(path)];
      const isReplaced = recordedKey !== '' && currentKey !== '' && recordedKey !== currentKey;
      return withRecordedLog(plan, { ...record.spec, path }, legs, isReplaced);
    },
  };
}

/**
 * Prepares a requested mirror and its log. A daemon without a state directory stores the leg states
 * on the log device. If such states are found, they decide instead of the content of the legs.
 */
async function createWithLog(creation: Creation, log: DiskLog): Promise<PreparedMirror> {
  const { request, legs, undoLog, context } = creation;
  const { path: _, ...spec } = log;
  const isAccepted = request.content.kind === 'accept';
  const policy = request.table === undefined ? 'new' : 'from-table';
  const found = await loadDiskLog(log, legs, policy, isAccepted);
  const { record } = found;
  if (record !== null && request.from !== undefined) {
    throw new ControlError(
      'would-lose-data',
      `log ${log.path} records which of these legs are in sync, which could override --from. Omit --from, or use a new log`,
    );
  }
  if (context.store === null) checkLogFitsState(log, legs);
  let plan: MirrorPlan;
  if (record === null) {
    // Unlike `--force`, `dmio serve --create` must not overwrite data on the log device.
    if (isAccepted && request.source === 'serve') await checkLogHasNoSignature(log, legs);
    ({ plan } = await createOnDataLegs(creation, spec));
    await eraseLogLegStates(log, legs, undoLog);
  } else {
    checkRegionCount(spec);
    await refuseContentOfAddedLegs(request, legs, record);
    if (spec.sectors < (found.recordedSectors ?? 0)) await refuseTruncation(creation, spec);
    await legs.takeOver();
    plan = planFromLegStates(request.name, spec, record, record.seen?.sequence ?? 2);
  }
  await initializeDiskLog(log, legs, found, undoLog);
  // A state directory stores the leg states from now on, so a copy on the log would become outdated.
  const onStarted = async (): Promise<void> => {
    if (context.store !== null) await eraseLogLegStates(log, legs);
  };
  return { spec, plan: { ...plan, diskLog: found.bytes }, onStarted };
}

const WIPE_REMEDY =
  'the mirror would overwrite it. If the data is not needed, erase it with wipefs -a';

/** Throws a ControlError with code `would-lose-data` if the log device has recognizable data. */
async function checkLogHasNoSignature({ path }: DiskLog, legs: OpenLegs): Promise<void> {
  const found = await probeOrFail(legs.getBlockDeviceOrAbsent(path), `log ${path}`);
  if (found === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `log ${path} contains ${found.description}; ${WIPE_REMEDY}`,
  );
}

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
 * Loads and initializes the log of an existing mirror, and returns the plan with the log's content.
 * @param isReplaced the file or disk at the log's path is not the one that the device record
 *   identifies. Such a log must mark no region as clean, because its bits describe another mirror.
 * @throws ControlError with code `bad-leg`, `no-leg` or `io`
 */
async function withRecordedLog(
  plan: MirrorPlan,
  log: DiskLog,
  legs: OpenLegs,
  isReplaced: boolean,
): Promise<MirrorPlan> {
  const found = await loadDiskLog(log, legs, 'recorded', false);
  // A log with only a header counts as empty, because an earlier attempt to start the mirror may
  // have written the header and then failed.
  if (
    isReplaced &&
    found.bytes?.subarray(DISK_LOG_HEADER_BYTES).some((byte) => byte !== 0) === true
  ) {
    throw new ControlError(
      'bad-leg',
      `log ${log.path} is not the file or disk that was previously at this path, and is not ` +
        'empty. To use it, fill it with zeros, which causes a full resync',
    );
  }
  if (keepsExternalWrites(plan)) found.bytes?.fill(0);
  await initializeDiskLog(log, legs, found);
  return { ...plan, diskLog: found.bytes };
}

/**
 * Returns the options for opening the log device of a recorded device, or undefined if there is no
 * such log. The advice to replace a lost log is safe because the state directory stores the leg
 * states. The only cost is that the legs are compared in full.
 */
export function describeRecordedLog(spec: DeviceSpec): OpenLegsOptions['dirtyLog'] {
  if (spec.kind !== 'mirror' || spec.metadata.mode !== 'disk') return undefined;
  const { path } = spec.metadata;
  const command = `truncate -s ${computeLogFileBytes(spec.sectors, spec.regionSectors)} ${path}`;
  return { path, getSizeBytes: null, hint: `if the log is lost, create an empty one: ${command}` };
}

/**
 * Returns a function that computes the size for a missing log file, or null if the file must
 * already exist. `dmio create --mirror` always initializes the log, so that command may create the
 * file. For other requests, the log may belong to an existing mirror, so the file is created only
 * if leg files may be created too.
 */
export function getNewLogSizer(request: DeviceRequest): ((legs: OpenLegs) => number) | null {
  const { mayCreate, source, sizeBytes, table, regionSizeBytes } = request;
  const isNew = source === 'create' && table === undefined;
  if (!mayCreate || (sizeBytes === undefined && !isNew)) return null;
  return (legs) => {
    if (table?.kind === 'mirror') return computeLogFileBytes(table.sectors, table.regionSectors);
    const sectors = chooseDeviceSectors(request, legs);
    return computeLogFileBytes(sectors, chooseRegionSectors(regionSizeBytes, sectors));
  };
}
