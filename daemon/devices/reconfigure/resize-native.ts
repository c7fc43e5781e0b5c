/**
 * Grows a RAID 1 mirror with the native log, dmiod's own metadata format, which stores a superblock
 * and bitmaps at the end of each leg (backing store). resize.ts validates the size, and
 * core/mirror/format/grow.ts moves the metadata.
 *
 * 1. Suspend the device and freeze the mirror, which stops the superblock updates.
 * 2. Check that all legs are in sync and no region needs a resync. Otherwise thaw (unfreeze) the
 *    mirror and refuse.
 * 3. Write metadata with the new size to the legs.
 * 4. Restart the mirror from that metadata, and resume I/O.
 *
 * Once step 3 has begun, the old mirror must not continue, because that mirror would write metadata
 * to the old location. Step 4 therefore runs even if step 3 fails, just as assembly would after a
 * crash.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { canGrow, computeGrownCapacity } from '../../../core/mirror/format/grow.ts';
import type { Device } from '../device.ts';
import { resumeIo, suspendDevice } from './reload.ts';
import { growLegs } from '../../legs/metadata.ts';
import { parseMirrorGeometry } from '../../table/geometry.ts';
import { reloadMirrorMetadata, restartMirror } from './restart-mirror.ts';

/**
 * Returns a function that computes how many data sectors a leg can hold, given its path and its
 * current size in sectors.
 */
export async function getDataCapacityFn(
  { runner }: Device,
  table: string,
): Promise<(path: string, sectors: number) => number> {
  const record = await runner.call('get-leg-states', null);
  const formattedSectors = new Map(
    record?.legs.map(({ path, deviceSectors }) => [path, deviceSectors]),
  );
  const { sectors: dataSectors, regionSectors } = parseMirrorGeometry(table);
  return (path, sectors) => {
    const leg = { recordedSectors: formattedSectors.get(path) ?? sectors, sectors };
    return computeGrownCapacity(leg, { dataSectors, regionSectors });
  };
}

/**
 * Suspends the device, grows the mirror to `dataSectors`, and resumes the device.
 * @throws ControlError with code `busy` if the legs may differ; with code `io` if a metadata write
 *   fails, in which case the device may have either size. The device resumes unless the mirror
 *   cannot be restarted.
 */
export async function growNativeMirror(device: Device, dataSectors: number): Promise<void> {
  await suspendDevice(device, true);
  try {
    await growSuspended(device, dataSectors);
  } finally {
    await resumeIo(device);
  }
}

/**
 * Freezes, checks, grows and restarts the mirror of a suspended device. From step 3 until the
 * restart has succeeded, `device.pendingRestart` is set, so that I/O cannot resume on the old
 * mirror.
 */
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
