/**
 * Creates a device for `dmio create`: opens or creates the legs, adopts the mirror that
 * they belong to (if read-only) or formats a new one (format.ts), and starts the device.
 */
import { fallBackOn, isOperationalError } from '../../../core/base/expected-errors.ts';
import { PAGE_SIZE, SECTOR_SIZE } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { checkOptions, NEW_DEVICE_OPTIONS, resolveOptions } from '../../../core/control/options.ts';
import { listSysfsDirs } from '../../nbd/attach/udev.ts';
import { readQueueSettings } from '../../nbd/attach/driver.ts';
import { listImageUsers } from '../../host/files/holder.ts';
import { getBlockBytes, blockSizeError, adaptLegsToBlockSize } from '../../legs/block-size.ts';
import { getRecordedLegSizes } from '../../legs/grown-legs.ts';
import { probeLeg } from '../../legs/inspect/inspect.ts';
import { statLeg, isMissingOrEmpty } from '../../legs/inspect/sample.ts';
import { findLegsWithMetadata, type LegWithMetadata } from '../../legs/inspect/superblocks.ts';
import { checkNoDuplicateLegs } from '../../legs/names.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { preallocateLegs } from '../../legs/preallocate.ts';
import { getExtendableFile } from '../../legs/reserve-metadata.ts';
import { LegTimeouts } from '../../legs/timeouts.ts';
import { SectorUndoLog } from '../../legs/undo-log.ts';
import { getOptionCodes } from '../../engine/running-device/mirror-plan.ts';
import { createLinearSpec } from '../../state/spec/spec.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import { activateDevice } from '../startup/activate.ts';
import type { DeviceContext } from '../context.ts';
import type { Device } from '../device.ts';
import { computeLegFileBytes, formatMirror } from './format.ts';
import {
  type DeviceRequest,
  type Creation,
  type PreparedMirror,
  checkDeviceRequest,
  erasesLegs,
  listSpecPaths,
  chooseDeviceSectors,
} from './spec.ts';
import { planTrustedLegs } from '../start-plan/load.ts';
import { checkNoAbsentSource, planWritableMirror, planToSpec } from '../start-plan/plan.ts';
import { locateContent } from '../../legs/label.ts';

export interface CreateResult {
  readonly device: Device;
  /** The paths of the leg files that did not exist before. */
  readonly createdLegs: readonly string[];
  readonly newStoreBytes?: number | undefined;
}

/**
 * Creates and starts a device, or starts the existing mirror on the legs if the request allows
 * that. A new mirror also takes over its remote legs from any owner that is not connected, and erases
 * the metadata of other mirrors from the legs.
 * @throws ControlError if the request is invalid, would destroy data, or fails. Created files are
 *   then deleted and overwritten metadata restored, unless the legs were zeroed. The legs are always closed.
 */
export async function createDevice(
  request: DeviceRequest,
  context: DeviceContext,
): Promise<CreateResult> {
  checkDeviceRequest(request);
  const { name, readOnly, options, linear = '' } = request;
  checkRequestOptions(request);
  const emptyLegs = readOnly ? [] : await examinePaths(request);
  const legs = await openRequestedLegs(request, context);
  const undoLog = new SectorUndoLog();
  try {
    const mirror =
      request.mirror && (await prepareMirror({ request, legs, emptyLegs, undoLog, context }));
    const spec = mirror?.spec ?? createLinearSpec(linear, chooseDeviceSectors(request, legs));
    const newStoreBytes = mirror?.newStoreBytes;
    const plan = mirror ? { ...mirror.plan, isStoreNew: newStoreBytes !== undefined } : null;
    // A new mirror has its initial options in the superblocks.
    const initial = mirror || readOnly ? {} : NEW_DEVICE_OPTIONS.linear;
    const definition: DeviceDefinition = {
      name,
      spec,
      readOnly,
      options: resolveOptions(initial, getOptionCodes(plan), options),
      mirrorUuid: plan?.assembly.authoritative.mirrorUuid ?? null,
    };
    if (options.preallocate === true) await preallocateLegs(legs, listSpecPaths(request));
    const device = await activateDevice({ definition, legs, plan, persistMode: 'new' }, context);
    return { device, createdLegs: [...legs.created], newStoreBytes };
  } catch (error) {
    await undoLog.restore();
    await legs.rollBack();
    throw error;
  }
}

/**
 * Checks that the options of a request suit the requested device.
 * @throws ControlError with code `bad-argument`
 */
function checkRequestOptions(request: DeviceRequest): void {
  const isMirror = request.mirror !== undefined;
  checkOptions(request.options, {
    isMirror,
    isWritable: !request.readOnly,
    legs: listSpecPaths(request),
    slots: [...(request.mirror ?? []).keys()],
    regionBytes: request.regionSizeBytes,
  });
}

/**
 * Returns the legs of a mirror that are missing or empty. Call this before opening creates those files.
 * @throws ControlError with code `no-leg` if the leg that `--from` names is among them; with code `busy`
 *   if an image that would be copied or erased is in use, for example through a loop device
 */
async function examinePaths(request: DeviceRequest): Promise<readonly string[]> {
  const { from, mirror = [] } = request;
  const stats = await Promise.all(mirror.map(statLeg));
  const emptyLegs = mirror.filter((_, i) => isMissingOrEmpty(stats[i]));
  if (from === undefined && !erasesLegs(request)) return emptyLegs;
  if (from !== undefined && emptyLegs.includes(from)) {
    const hint = 'Specify the leg that contains the data';
    throw new ControlError('no-leg', `--from ${from}: the leg is missing or empty. ${hint}`);
  }
  for (const leg of mirror.filter((_, i) => stats[i]?.isFile() === true)) {
    const users = await listImageUsers(leg);
    if (users.length === 0) continue;
    const hint = 'Stop using the image first, because writes to it would bypass the mirror';
    throw new ControlError('busy', `leg ${leg} is in use (${users.join(', ')}). ${hint}`);
  }
  return emptyLegs;
}

/** Adopts the existing mirror or formats a new one. */
async function prepareMirror(opened: Omit<Creation, 'marked'>): Promise<PreparedMirror> {
  const { request, legs, context } = opened;
  const sizes = getRecordedLegSizes(context.store);
  const findMarked = (): Promise<Creation['marked']> =>
    findLegsWithMetadata(legs, listSpecPaths(request), sizes);
  const marked = await findMarked();
  const creation = { ...opened, marked };
  if (legs.isReadOnly && marked.length > 0) return adoptReadOnlyMirror(creation);
  if (!legs.isReadOnly) legs.checkNotInUse();
  for (const path of legs.isReadOnly ? [] : legs.openPaths)
    await locateContent(legs, path, marked.find((leg) => leg.path === path)?.metadata);
  const source = marked.find(({ path }) => path === listSpecPaths(request)[0]);
  const wasReopened = await keepSourceBlockSize(request, legs, source?.metadata);
  // `marked` refers to the open devices, so it is outdated if legs have been reopened.
  return formatMirror(wasReopened ? { ...creation, marked: await findMarked() } : creation);
}

/**
 * Prepares the mirror that the legs belong to, as `dmio assemble --read-only` does.
 * @throws ControlError with code `bad-leg` if a superblock is damaged, or as `planTrustedLegs`
 */
async function adoptReadOnlyMirror({ request, legs, marked }: Creation): Promise<PreparedMirror> {
  for (const { path, metadata } of marked) {
    if (metadata.kind === 'invalid')
      throw new ControlError(
        'bad-leg',
        `cannot use leg ${path}: ${metadata.reason}. Omit this leg`,
      );
  }
  const known = { mirrorUuid: null, record: null, searchesFormerEnds: true };
  const read = () => planWritableMirror(legs.getBlockDevices(listSpecPaths(request)), known);
  checkNoAbsentSource((await read()).legs, 'run: dmio assemble --read-only --degraded LEG...');
  const plan = await planTrustedLegs('assemble', legs, null, read);
  return { spec: planToSpec(plan), plan };
}

/**
 * Sets `legs.blockBytes` to the requested block size, or to that of the first leg if that leg has data
 * to keep, and adapts the other legs. A blank mirror instead gets the largest size of its legs, which
 * allows O_DIRECT on all of them. Call this before anything is written. Returns true if legs were
 * reopened.
 * @param metadata the superblock of an earlier mirror on the first leg, whose size takes precedence
 * @throws ControlError with code `bad-leg` if a leg cannot use that block size
 */
async function keepSourceBlockSize(
  request: DeviceRequest,
  legs: OpenLegs,
  metadata: LegWithMetadata['metadata'] | undefined,
): Promise<boolean> {
  const paths = request.mirror ?? [];
  if (erasesLegs(request) && request.blockBytes === undefined) {
    // The nbd driver has a single block size. With 512, XFS and LUKS would write parts of physical blocks.
    const disks = listSysfsDirs(legs.devices.values());
    const physical = await readQueueSettings(disks, 'physical_block_size');
    const preferred = physical.some((bytes) => bytes >= PAGE_SIZE) ? PAGE_SIZE : SECTOR_SIZE;
    legs.blockBytes = Math.max(preferred, ...paths.map((path) => getBlockBytes(legs, path)));
    return false;
  }
  const [source = ''] = paths;
  const isFile = getExtendableFile(legs, source) !== undefined;
  const recorded = metadata?.kind === 'superblock' ? metadata.superblock.blockBytes : undefined;
  const blockBytes =
    request.blockBytes ?? recorded ?? (isFile ? SECTOR_SIZE : getBlockBytes(legs, source));
  const larger = paths.filter((path) => getBlockBytes(legs, path) > blockBytes);
  // Content that cannot be probed counts as data.
  const hasData = async (): Promise<boolean> =>
    (request.from ?? request.blockBytes) !== undefined ||
    (await probeLeg(legs, source).catch(fallBackOn(isOperationalError, null))) !== undefined;
  if (larger.length > 0 && !(await hasData())) return false;
  legs.blockBytes = blockBytes;
  const direct = larger.find((path) => legs.requiresDirect(path));
  if (direct !== undefined)
    throw blockSizeError(legs, direct, 'Use --cache writeback for that leg');
  await adaptLegsToBlockSize(legs, larger);
  return larger.length > 0;
}

async function openRequestedLegs(
  request: DeviceRequest,
  { environment }: DeviceContext,
): Promise<OpenLegs> {
  const { sizeBytes, readOnly } = request;
  const isMirror = request.mirror !== undefined;
  const paths = listSpecPaths(request);
  const timeouts = new LegTimeouts(request.options.legTimeout);
  if (isMirror) await checkNoDuplicateLegs(await timeouts.filterResponsive(paths));
  const createBytes =
    isMirror && sizeBytes !== undefined ? computeLegFileBytes(request, sizeBytes) : sizeBytes;
  const hint = readOnly && isMirror ? '' : 'to create it, use --size SIZE';
  return OpenLegs.open(paths, {
    ...environment,
    device: request.name,
    readOnly,
    cache: request.options.cache ?? [],
    timeouts,
    purpose: { kind: 'require-all', createBytes, createLike: request.from, createHint: hint },
    epoch: request.epoch,
  });
}
