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
import { canGrow } from '../../../core/mirror/format/grow.ts';
import type { MirrorSpec } from '../../table/spec.ts';
import type { Device } from '../device.ts';
import { growLegs } from '../../legs/metadata.ts';
import { legsMayDifferError, withFrozenMirror } from './reload.ts';
import { reloadMirrorMetadata, restartMirror } from './restart-mirror.ts';

/**
 * Suspends the device, grows the mirror to `sectors`, and resumes the device. From step 3 until the
 * restart has succeeded, the step before the resume is set, so that I/O cannot resume on the old
 * mirror.
 * @throws ControlError with code `busy` if the legs may differ; with code `io` if a metadata write
 *   fails, in which case the device may have either size. The device resumes unless the mirror
 *   cannot be restarted.
 */
export function growNativeMirror(
  device: Device,
  { sectors, originSectors }: MirrorSpec,
): Promise<void> {
  const { runner, name } = device;
  return withFrozenMirror(device, async ({ record, eventNr }) => {
    const before = await reloadMirrorMetadata(device, record);
    if (!canGrow(before.plan.assembly)) throw legsMayDifferError(name);
    const step = (): Promise<void> => restartMirror(device, record, eventNr);
    device.changeState({ kind: 'require-before-resume', step });
    const failure = await growLegs(before.plan, before.blocks, sectors, originSectors);
    await step();
    if (failure === '') return;
    const size = `Its size is now ${sectorsToBytes(runner.getLowerInfo().sectors)} bytes`;
    throw new ControlError('io', `I/O error while resizing ${name} (${failure}). ${size}`);
  });
}
