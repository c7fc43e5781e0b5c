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
import { bytesOfSectors, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { mapSectorOf, nativeLegSectors } from '../../../core/mirror/format/layout.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { OpenError } from '../../fsio/open-error.ts';
import { controlErrorOf } from '../../legs/errors.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { saidAs, type DeviceRequest } from './spec.ts';
import { isNativeTable } from '../../table/table.ts';
import type { DeviceSnapshot } from '../../runtime/status.ts';

/** Of a device that is about to be. */
interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
}

/** Legs that carry metadata of a set: their ends are taken already. */
type Marks = readonly { readonly path: string; readonly metadata: LegMetadata }[];

/** Files that are data to their end, and get the metadata behind it. */
export function wholeFiles(
  { mirror = [], sizeBytes }: DeviceRequest,
  legs: OpenLegs,
  marked: Marks,
): ReadonlySet<string> {
  const isWhole = (path: string): boolean =>
    fileAt(legs, path) !== undefined && !marked.some((leg) => leg.path === path);
  return new Set(sizeBytes === undefined ? mirror.filter(isWhole) : []);
}

/**
 * Makes a file longer that has no room for data and metadata; `isWhole`: all of it is data.
 * @throws ControlError io, bad-leg
 */
export async function makeRoom(
  legs: OpenLegs,
  path: string,
  { sectors, regionSectors, regions }: Geometry,
  isWhole: boolean,
): Promise<void> {
  const file = fileAt(legs, path);
  if (file === undefined || file.sectors < sectors) return;
  const held = isWhole ? file.sectors : sectors;
  if (mapSectorOf(file.sectors, regions) >= held) return;
  try {
    await file.extend(nativeLegSectors(held, regionSectors));
  } catch (error) {
    // Of a file that cannot grow, as on some FUSE file systems, is said later what it lacks.
    if (error instanceof OpenError && error.code === 'no-space') throw controlErrorOf(error);
  }
}

/** The same for a new leg of a mirror that runs, if its legs carry metadata. @throws ControlError io, bad-leg */
export async function makeRoomAs(
  { tableLines, sizeBytes, regions }: DeviceSnapshot,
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
  await makeRoom(legs, path, geometry, false);
}

/** What to say for a mirror that takes nothing of its legs. */
export function withoutRoom(request: DeviceRequest): string {
  const log = saidAs(request, 'log', 'core');
  return `to keep metadata off the legs, use ${log} or ${saidAs(request, 'metadata', 'external:DIR')}`;
}

function fileAt(legs: OpenLegs, path: string): FileDevice | undefined {
  const device = legs.devices.get(path);
  return device instanceof FileDevice && device.canExtend ? device : undefined;
}

/** The leg itself holds the data; what is behind it is metadata. @throws ControlError bad-leg */
export function refuseShort(path: string, legs: OpenLegs, sectors: number): void {
  const has = legs.devices.get(path)?.sectors ?? sectors;
  if (has < sectors) throw tooSmall(path, has, sectors);
}

export function tooSmall(name: string, has: number, sectors: number, more = ''): ControlError {
  const [bytes, wanted] = [has, sectors].map(bytesOfSectors);
  const words = `leg ${name} has ${bytes} bytes, too small for a device of ${wanted} bytes`;
  return new ControlError('bad-leg', words + more);
}
