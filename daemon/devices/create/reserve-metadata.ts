/**
 * Makes space for the metadata of a RAID 1 mirror on legs (backing stores) that already exist. With
 * the "native log", dmiod's own metadata format, the superblock and bitmaps are stored at the end
 * of each leg, after the data.
 *
 * - A regular file is extended. Without an explicit device size, the whole file counts as data.
 *   With a size, the file is extended only if it has too little space after the data.
 * - A block device, an NBD export or another device of this daemon (named `dm:NAME`) cannot be
 *   extended, so the metadata takes the end of the leg. The caller refuses a leg that is too small
 *   for the requested size plus the metadata.
 * - A leg that `--force` takes from another mirror already has a metadata area, which is reused and
 *   does not count as data.
 *
 * For a new mirror, kept-data.ts checks beforehand that the metadata will not overwrite existing
 * data that the mirror is meant to preserve, such as a filesystem on the first leg.
 */
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { locateBitmap, computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { OpenError } from '../../fsio/open-error.ts';
import { openErrorToControlError } from '../../fsio/classify-open-error.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { formatOption, type DeviceRequest } from './spec.ts';
import { isNativeTable } from '../../table/table.ts';
import type { RuntimeStatus } from '../../runtime/status.ts';

/**
 * The data size, region size and region count of a mirror. A region is the unit that one bitmap
 * entry covers.
 */
interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
}

/** The legs that already have mirror metadata at their end. */
type LegsWithMetadata = readonly { readonly path: string; readonly metadata: LegMetadata }[];

/**
 * Returns the paths of the leg files whose entire content counts as data, so that the metadata must
 * be appended. These are the regular files that have no metadata yet. The result is empty if the
 * request has an explicit size, or gives a table instead of a list of legs.
 */
export function findFullDataFiles(
  { mirror = [], sizeBytes }: DeviceRequest,
  legs: OpenLegs,
  legsWithMetadata: LegsWithMetadata,
): ReadonlySet<string> {
  const isAllData = (path: string): boolean =>
    getExtendableFile(legs, path) !== undefined &&
    !legsWithMetadata.some((leg) => leg.path === path);
  return new Set(sizeBytes === undefined ? mirror.filter(isAllData) : []);
}

/**
 * Extends a leg file so that the metadata fits after the data. Does nothing if the leg is not a
 * regular file, already has the space, or is smaller than the mirror's data.
 *
 * A failure to extend the file is silently ignored unless the filesystem is full, so the caller
 * must check the size of the leg afterward.
 * @param isAllData true to put the metadata after the current end of the file. If false, the
 *   metadata may overwrite whatever the file holds beyond the mirror's size.
 * @throws ControlError if the filesystem is full
 */
export async function extendForMetadata(
  legs: OpenLegs,
  path: string,
  { sectors, regionSectors, regions }: Geometry,
  isAllData: boolean,
): Promise<void> {
  const file = getExtendableFile(legs, path);
  if (file === undefined || file.sectors < sectors) return;
  const dataSectors = isAllData ? file.sectors : sectors;
  if (locateBitmap(file.sectors, regions) >= dataSectors) return;
  try {
    await file.extend(computeMinLegSectors(dataSectors, regionSectors));
  } catch (error) {
    // Report only a full filesystem. After any other error, as on a FUSE filesystem whose files
    // cannot grow, the caller's size check reports that the leg is too small.
    if (error instanceof OpenError && error.code === 'no-space')
      throw openErrorToControlError(error);
  }
}

/**
 * Extends a leg file that is being added to a running mirror, so that the metadata fits after the
 * mirror's data. The file's content beyond the mirror's size is not preserved. Does nothing unless
 * the device is a mirror that stores metadata on the legs. Like `extendForMetadata`, skips legs
 * that cannot or need not grow, and ignores every error except a full filesystem.
 */
export async function extendNewLegForMetadata(
  { tableLines, sizeBytes, regions }: RuntimeStatus,
  legs: OpenLegs,
  path: string,
): Promise<void> {
  const table = tableLines.join('\n');
  if (regions === null || !isNativeTable(table)) return;
  const geometry = {
    sectors: sectorsFloor(sizeBytes),
    regionSectors: sectorsFloor(regions.sizeBytes),
    regions: regions.total,
  };
  await extendForMetadata(legs, path, geometry, false);
}

/**
 * Returns advice for an error message that names the two ways to keep metadata off the legs: the
 * `core` log, which keeps the dirty bits in memory, and a metadata directory (`external:DIR`).
 */
export function formatNoMetadataHint(request: DeviceRequest): string {
  const log = formatOption(request, 'log', 'core');
  return `to keep metadata off the legs, use ${log} or ${formatOption(request, 'metadata', 'external:DIR')}`;
}

/** Returns the leg if it is an open regular file, and otherwise undefined. */
function getExtendableFile(legs: OpenLegs, path: string): FileDevice | undefined {
  const device = legs.devices.get(path);
  return device instanceof FileDevice && device.canExtend ? device : undefined;
}

/**
 * Checks that a leg can hold `sectors` of data, not counting metadata. Skips `dm:NAME` legs and
 * legs that are not open.
 * @throws ControlError with code `bad-leg`
 */
export function checkLegSize(path: string, legs: OpenLegs, sectors: number): void {
  const legSectors = legs.devices.get(path)?.sectors ?? sectors;
  if (legSectors < sectors) throw legTooSmallError(path, legSectors, sectors);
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
