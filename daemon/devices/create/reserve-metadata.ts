/**
 * Where the native log's metadata goes on legs that were there before their mirror:
 *
 * | leg                             | without a size                            | with a size                    |
 * |---------------------------------|-------------------------------------------|--------------------------------|
 * | file                            | all of it is data; it is made longer      | made longer if it must be      |
 * | block device, export, `dm:NAME` | its end, if nothing is there: else refused | its end; too short: refused    |
 * | of another set, by force        | its end, as before                        | as above                       |
 *
 * kept-data.ts checks beforehand that the metadata does not overwrite data that the mirror keeps.
 */
import { sectorsToBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { locateBitmap, computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { OpenError } from '../../fsio/open-error.ts';
import { openErrorToControlError } from '../../legs/errors.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { formatOption, type DeviceRequest } from './spec.ts';
import { isNativeTable } from '../../table/table.ts';
import type { RuntimeStatus } from '../../runtime/status.ts';

/** Of a device that is about to be. */
interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
}

/** Legs that carry metadata of a set: their ends are taken already. */
type LegsWithMetadata = readonly { readonly path: string; readonly metadata: LegMetadata }[];

/** Files that are data to their end, and get the metadata behind it. */
export function findFullDataFiles(
  { mirror = [], sizeBytes }: DeviceRequest,
  legs: OpenLegs,
  marked: LegsWithMetadata,
): ReadonlySet<string> {
  const isAllData = (path: string): boolean =>
    getExtendableFile(legs, path) !== undefined && !marked.some((leg) => leg.path === path);
  return new Set(sizeBytes === undefined ? mirror.filter(isAllData) : []);
}

/**
 * Makes a file longer that has no room for data and metadata; `isWhole`: all of it is data.
 * @throws ControlError io, bad-leg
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
    // Of a file that cannot grow, as on some FUSE file systems, is said later what it lacks.
    if (error instanceof OpenError && error.code === 'no-space')
      throw openErrorToControlError(error);
  }
}

/** The same for a new leg of a mirror that runs, if its legs carry metadata. @throws ControlError io, bad-leg */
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

/** What to say for a mirror that takes nothing of its legs. */
export function formatNoMetadataHint(request: DeviceRequest): string {
  const log = formatOption(request, 'log', 'core');
  return `to keep metadata off the legs, use ${log} or ${formatOption(request, 'metadata', 'external:DIR')}`;
}

function getExtendableFile(legs: OpenLegs, path: string): FileDevice | undefined {
  const device = legs.devices.get(path);
  return device instanceof FileDevice && device.canExtend ? device : undefined;
}

/** The leg itself holds the data; what is behind it is metadata. @throws ControlError bad-leg */
export function checkLegSize(path: string, legs: OpenLegs, sectors: number): void {
  const legSectors = legs.devices.get(path)?.sectors ?? sectors;
  if (legSectors < sectors) throw legTooSmallError(path, legSectors, sectors);
}

export function legTooSmallError(
  name: string,
  legSectors: number,
  sectors: number,
  suffix = '',
): ControlError {
  const [bytes, requiredBytes] = [legSectors, sectors].map(sectorsToBytes);
  const message = `leg ${name} has ${bytes} bytes, too small for a device of ${requiredBytes} bytes`;
  return new ControlError('bad-leg', message + suffix);
}
