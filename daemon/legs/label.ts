/**
 * Decides which legs get a label (core/mirror/format/label.ts), and checks the label of a leg. The running
 * mirror keeps the labels up to date (core/mirror/superblock/labels.ts).
 */
import { errnoName } from '../../core/base/errno.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { getOffsetSectors, getWholeDevice } from '../../core/block/offset-device.ts';
import { ControlError } from '../../core/control/error.ts';
import { readLabel, releaseLabel, type Label } from '../../core/mirror/format/label.ts';
import { computeDataSectors, LABEL_SECTORS } from '../../core/mirror/format/layout.ts';
import type { LegStatus } from '../../core/control/status.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import type { MirrorSpec } from '../state/spec/spec.ts';
import { readRemovedSuperblock, runOnDevice } from './metadata-io.ts';
import type { OpenLegs } from './open-legs.ts';

/**
 * Returns whether another program has overwritten the label of an open leg, or `none` for a plain leg.
 * @throws ControlError with code `io` if the leg does not respond
 */
export async function checkLabel(
  legs: OpenLegs,
  path: string,
): Promise<'none' | 'intact' | 'overwritten'> {
  const device = legs.getBlockDeviceOrAbsent(path);
  if (getOffsetSectors(device) === 0) return 'none';
  return (await requireLabel(device)).state === 'intact' ? 'intact' : 'overwritten';
}

/** @throws ControlError with code `io` if the disk does not respond */
async function requireLabel(device: BlockDevice): Promise<Label> {
  const label = await runOnDevice(device, readLabel);
  if (typeof label !== 'number') return label;
  throw new ControlError('io', `leg ${device.name} cannot be read: ${errnoName(label)}`);
}

/**
 * Makes `legs` show the present content of a device that is about to become a new leg. That content starts
 * behind a label, unless another program has overwritten the label, or a superblock says that the label is
 * part of the data.
 * @param metadata what was found at the end of the device
 */
export async function locateContent(
  legs: OpenLegs,
  path: string,
  metadata: LegMetadata | undefined,
): Promise<void> {
  const device = legs.getBlockDeviceOrAbsent(path);
  // The inspection that follows reports a device that does not respond.
  const label = await runOnDevice(device, readLabel);
  legs.setDataOffset(path, 0);
  if (typeof label === 'number' || label.state === 'overwritten' || label.sizes.length === 0)
    return;
  const superblock =
    metadata?.kind === 'superblock' ? metadata.superblock : await readRemovedSuperblock(device);
  legs.setDataOffset(path, superblock === null ? LABEL_SECTORS : superblock.dataOffsetSectors);
}

/** Returns true if the open leg could hold the mirror, with its checksums, behind a label. */
function hasRoomForLabel(
  legs: OpenLegs,
  path: string,
  { sectors, regionSectors }: Pick<MirrorSpec, 'sectors' | 'regionSectors'>,
): boolean {
  const disk = getWholeDevice(legs.getBlockDeviceOrAbsent(path));
  return computeDataSectors(disk.sectors - LABEL_SECTORS, regionSectors) >= sectors;
}

/** Returns the sector at which the data starts if the open leg is overwritten for a mirror of this size. */
export function chooseDataOffset(legs: OpenLegs, path: string, spec: MirrorSpec): number {
  return legs.isDisk(path) && hasRoomForLabel(legs, path, spec) ? LABEL_SECTORS : 0;
}

/** Returns `LegStatus.label` for a leg of a mirror of this size. */
export function findLabelState(legs: OpenLegs, path: string, spec: MirrorSpec): LegStatus['label'] {
  if (!legs.isDisk(path)) return undefined;
  if (legs.getDataOffset(path) > 0) return 'present';
  return hasRoomForLabel(legs, path, spec) ? 'absent' : 'no-room';
}

/**
 * Lets other programs see a labeled disk as blank. Leaves the disk alone if one of them is using it already.
 * @throws ControlError with code `io`
 */
export async function releaseDisk(device: BlockDevice): Promise<void> {
  if ((await requireLabel(device)).state !== 'intact') return;
  const errno = await runOnDevice(device, releaseLabel);
  if (errno === 0) return;
  const reason = `cannot be erased: ${errnoName(errno)}`;
  throw new ControlError('io', `the label of leg ${device.name} ${reason}`);
}
