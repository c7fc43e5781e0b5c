/**
 * Makes space for the metadata at the end of an existing leg. Only a regular file can be extended. On
 * any other leg, the metadata takes the end, and the caller refuses a leg that is too small.
 */
import { sectorsToBytes } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { ControlError } from '../../core/control/error.ts';
import { computeDataSectors, computeMinLegSectors } from '../../core/mirror/format/layout.ts';
import { openErrorToControlError } from '../host/files/classify-open-error.ts';
import { FileDevice } from '../host/files/file-device.ts';
import { OpenError } from '../host/files/open-error.ts';
import type { MirrorSpec } from '../state/spec/spec.ts';
import type { OpenLegs } from './open-legs.ts';

/**
 * Extends a leg file so that the metadata fits after the data. Does nothing if the leg is not a
 * regular file, already has the space, or is smaller than the mirror's data.
 *
 * A failure to extend the file is silently ignored unless the filesystem is full, so the caller
 * must check the size of the leg afterward.
 * @param isAllData true to put the metadata after the current end of the file. If false, the
 *   metadata may overwrite whatever the file holds beyond the mirror's size.
 * @throws ControlError if the filesystem is full or does not respond
 */
export async function extendForMetadata(
  legs: OpenLegs,
  path: string,
  spec: MirrorSpec,
  isAllData: boolean,
): Promise<void> {
  const { sectors, regionSectors } = spec;
  const file = getExtendableFile(legs, path);
  if (file === undefined || file.sectors < sectors) return;
  const dataSectors = isAllData ? file.sectors : sectors;
  if (computeDataSectors(file.sectors, regionSectors) >= dataSectors) return;
  try {
    await file.extend(computeMinLegSectors(dataSectors, regionSectors));
  } catch (error) {
    // Report only a timeout or a full filesystem. After any other error, as on a FUSE filesystem
    // whose files cannot grow, the caller's size check reports that the leg is too small.
    if (!(error instanceof OpenError) || error.code === 'no-space')
      throw openErrorToControlError(error);
  }
}

/** Returns the leg if it is an open regular file, or undefined. The image of a labeled disk counts as a disk. */
export function getExtendableFile(legs: OpenLegs, path: string): FileDevice | undefined {
  const device = legs.devices.get(path);
  return device instanceof FileDevice && device.canExtend && legs.getDataOffset(path) === 0
    ? device
    : undefined;
}

/**
 * Checks that a leg can hold `sectors` of data, not counting metadata.
 * @throws ControlError with code `bad-leg`
 */
export function checkLegSize(path: string, leg: BlockDevice, sectors: number): void {
  if (leg.sectors < sectors) throw legTooSmallError(path, leg.sectors, sectors);
}

/**
 * Returns the error for a leg of `legSectors` in a device of `sectors`, with `suffix` appended to
 * the message.
 */
export function legTooSmallError(
  name: string,
  legSectors: number,
  sectors: number,
  suffix = '',
): ControlError {
  const [bytes, requiredBytes] = [legSectors, sectors].map(sectorsToBytes);
  const message = `leg ${name} (${bytes} bytes) is too small for a device of ${requiredBytes} bytes`;
  return new ControlError('bad-leg', message + suffix);
}
