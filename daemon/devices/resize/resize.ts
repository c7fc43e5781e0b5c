/**
 * Implements `dmio resize`, which grows a linear device or a mirror, and resizes a mirror's snapshot store.
 *
 * The new size is durable before clients can use it.
 */
import { MAX_SECTORS, sectorsToBytes } from '../../../core/base/units.ts';
import type { ResizeReport } from '../../../core/control/status.ts';
import type { Device } from '../device.ts';
import { checkNoStoreOptions } from '../../state/spec/new-store.ts';
import { removeStore, resizeWithStore, type ResizeRequest } from './store.ts';
import { canExtend } from '../../legs/extendable.ts';
import {
  growPeerLegs,
  checkRecordWritable,
  checkRegionLimit,
  chooseSectors,
  growMirrorTo,
  measureLegs,
  growLinearTo,
  planFileGrowth,
} from './grow.ts';
import { chooseStoreBytes } from '../../../core/control/snapshots.ts';
import { extendFiles } from '../../legs/allocate-store.ts';

/**
 * Grows a device, its store or both, and returns the old and new sizes. A device without a store
 * gets one only if `request` asks for it, and a store size of 0 removes the store. The caller
 * holds the device's name lock.
 * @throws ControlError as `growDevice` and `resizeWithStore`
 */
export async function resizeDevice(
  device: Device,
  { snapshotSpacePercent, ...request }: ResizeRequest,
  signal: AbortSignal,
): Promise<
  Pick<ResizeReport, 'beforeBytes' | 'sizeBytes' | 'snapshotSpaceBytes' | 'snapshotLimitBytes'>
> {
  await device.runner.call('check-not-awaiting-peer', null);
  const beforeBytes = device.exported.sizeBytes;
  if (snapshotSpacePercent !== undefined)
    request.snapshotSpaceBytes = chooseStoreBytes(
      request.sizeBytes ?? beforeBytes,
      snapshotSpacePercent,
    );
  if (request.snapshotSpaceBytes === 0) await removeStore(device, request);
  else if (request.snapshotSpaceBytes !== undefined || device.hasStoreSpace) {
    await resizeWithStore(device, request);
  } else {
    checkNoStoreOptions(request);
    const grow = (): Promise<void> => growDevice(device, request.sizeBytes ?? null);
    await device.legManager.runExclusive(() => device.whileResizing(grow), signal);
  }
  const status = await device.runner.call('snapshot-status', null);
  const snapshotSpaceBytes = status && sectorsToBytes(status.storeSectors);
  const snapshotLimitBytes = status && sectorsToBytes(status.limitSectors);
  return {
    beforeBytes,
    sizeBytes: device.exported.sizeBytes,
    snapshotSpaceBytes,
    snapshotLimitBytes,
  };
}

/**
 * Grows a device to `sizeBytes`, or to the largest size that its legs allow if `sizeBytes` is null.
 * Leg files are extended to fit `sizeBytes`. Does nothing if the device already has that size.
 * @throws ControlError with code `unsupported` for too many regions; with code
 *   `busy` if a leg is not in sync; with code
 *   `bad-argument` if the size is not a multiple of the block size; with code `bad-leg` if the legs
 *   are too small; with code `would-lose-data` for a smaller size; with code `io`
 */
async function growDevice(device: Device, sizeBytes: number | null): Promise<void> {
  const measured = await measureLegs(device);
  const { spec, capacities } = measured;
  const limits =
    sizeBytes === null
      ? [measured.defaultSectors]
      : capacities.filter((_, i) => !canExtend(device, spec.legs[i] ?? ''));
  const sectors = chooseSectors(device, sizeBytes, spec.sectors, Math.min(MAX_SECTORS, ...limits));
  if (sectors === spec.sectors) return;
  if (spec.kind === 'mirror') checkRegionLimit(device, spec, sectors);
  await checkRecordWritable(device);
  await growPeerLegs(device, measured, sectors);
  await extendFiles(
    planFileGrowth(device, measured, sectors),
    device.definition.options.preallocate,
  );
  if (spec.kind !== 'mirror') return growLinearTo(device, sectors);
  return growMirrorTo(device, { ...spec, sectors, originSectors: 0 });
}
