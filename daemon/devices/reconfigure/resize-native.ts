/**
 * `resize` of a set with the native log: core/mirror/format/grow.ts, while the device is suspended.
 *
 *   suspend -> freeze (the set records no more) -> every leg in sync, no region in doubt? else go on
 *           -> its legs say that it is longer -> it starts from what they say -> go on
 *
 * From the first word to the legs on the old set must not go on: it would write where it had its
 * metadata. So whatever has come of it, a new one takes its place, as after a crash.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { canGrow, computeGrownCapacity } from '../../../core/mirror/format/grow.ts';
import type { Device } from '../device.ts';
import { resumeIo, suspendDevice } from './reload.ts';
import { growLegs } from '../../legs/metadata.ts';
import { parseMirrorGeometry } from '../../table/geometry.ts';
import { reloadMirrorMetadata, restartMirror } from './restart-mirror.ts';

/** How much data a leg of the set holds that is so long now. */
export async function getDataCapacityFn(
  { runner }: Device,
  table: string,
): Promise<(path: string, sectors: number) => number> {
  const record = await runner.call('mirror-record', null);
  const formattedSectors = new Map(
    record?.legs.map(({ path, deviceSectors }) => [path, deviceSectors]),
  );
  const { sectors: dataSectors, regionSectors } = parseMirrorGeometry(table);
  return (path, sectors) => {
    const leg = { recordedSectors: formattedSectors.get(path) ?? sectors, sectors };
    return computeGrownCapacity(leg, { dataSectors, regionSectors });
  };
}

/** @throws ControlError the device serves as before, or says what it waits for */
export async function growNativeMirror(device: Device, dataSectors: number): Promise<void> {
  await suspendDevice(device, true);
  try {
    await growSuspended(device, dataSectors);
  } finally {
    await resumeIo(device);
  }
}

async function growSuspended(device: Device, dataSectors: number): Promise<void> {
  const { runner, name } = device;
  const { record, eventNr } = await runner.call('freeze', { allowDataLoss: false });
  let failure = '';
  try {
    const before = await reloadMirrorMetadata(device, record);
    if (!canGrow(before.plan.assembly)) {
      throw new ControlError(
        'busy',
        `cannot resize ${name}: its legs may differ. Wait until the mirror is in sync`,
      );
    }
    device.pendingRestart = () => restartMirror(device, record, eventNr);
    failure = await growLegs(before.plan, before.blocks, dataSectors);
  } catch (error) {
    if (device.pendingRestart === null) await runner.call('thaw', null);
    throw error;
  }
  await device.pendingRestart();
  if (failure === '') return;
  const sizeBytes = sectorsToBytes(runner.getLowerInfo().sectors);
  throw new ControlError(
    'io',
    `I/O error while resizing ${name} (${failure}). Its size is now ${sizeBytes} bytes`,
  );
}
