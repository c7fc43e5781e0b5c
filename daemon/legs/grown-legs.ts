/**
 * Keeps track of the metadata on legs that have been enlarged.
 *
 * If a leg grows, its metadata stays at the old end. The device record
 * stores that position, and so does the label of a disk. Without
 * them, `dmio assemble` cannot always find the metadata (legs/former-end.ts). Removing a
 * device with a grown leg therefore requires `--force`, and creating a device also searches the
 * recorded positions for existing metadata.
 */
import { fallBackOn, isOperationalError } from '../../core/base/expected-errors.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { chooseMetadataEnd } from '../../core/mirror/format/layout.ts';
import { readDiskSectors } from '../host/files/block-device-info.ts';
import { FileDevice } from '../host/files/file-device.ts';
import { isManagedExternally, type DeviceRecordWriter } from '../state/device-record.ts';
import type { StateStore } from '../state/store.ts';
import { canExtend, isLegFile } from './extendable.ts';
import { computeDefaultCapacity } from './margin.ts';
import type { OpenLegs } from './open-legs.ts';
import { withTimeout } from '../host/os/timing.ts';

/** Limits the wait for a leg's size, because a hung filesystem never answers. */
const SIZE_QUERY_TIMEOUT_MS = 1000;

interface RecordedDevice {
  readonly name: string;
  readonly currentLegs: OpenLegs;
  readonly recordWriter: DeviceRecordWriter;
}

interface LegSizes {
  readonly path: string;
  /** The size of the leg when its metadata was written, or 0 if the record has none. */
  readonly recordedSectors: number;
  /** The present size, or 0 if it is unknown. */
  readonly sectors: number;
}

/** Maps a leg's path to the sizes, in sectors, that the leg had when metadata was written to it. */
export type FormattedSizes = ReadonlyMap<string, readonly number[]>;

/** Collects the recorded sizes of all legs from all device records. */
export function getRecordedLegSizes(store: StateStore): FormattedSizes {
  const lengths = new Map<string, readonly number[]>();
  for (const { legs } of store.listDeviceFiles()) {
    for (const { path, deviceSectors } of legs) {
      lengths.set(path, [...(lengths.get(path) ?? []), deviceSectors]);
    }
  }
  return lengths;
}

/**
 * Checks that a device's record can be deleted without losing the position of any leg's metadata. Does
 * nothing unless the device is a writable mirror. A leg whose size cannot be determined passes the
 * check.
 * @throws ControlError with code `would-lose-data` if a leg is larger than its recorded size
 */
export async function checkNoGrownLegs(device: RecordedDevice): Promise<void> {
  const { name, currentLegs } = device;
  const queries = listKnownSizes(device).map(async (leg) => ({
    ...leg,
    sectors: await queryLegSectors(currentLegs, leg.path),
  }));
  const grown = (await Promise.all(queries)).find((leg) => needsRecord(currentLegs, leg));
  if (grown === undefined) return;
  throw new ControlError(
    'would-lose-data',
    `cannot remove device ${name}: ${describeGrowth(grown)}. To remove the device anyway, ` +
      'use --force. To move the metadata, repeat the command that was growing the device or its snapshot store, ' +
      `or enlarge all legs and run: dmio resize ${shellQuote(name)}`,
  );
}

/**
 * Returns the warnings for a forced removal, which preserve the recorded size of each grown leg. A forced
 * removal must not wait for a leg, so this function performs no I/O, like `listGrownLegs`.
 */
export function listGrowthWarnings(device: RecordedDevice): readonly string[] {
  return listKnownSizes(device)
    .filter((leg) => needsRecord(device.currentLegs, leg))
    .map(describeGrowth);
}

/** Returns true if only the device record says where the metadata is. A label says so too. */
function needsRecord(legs: OpenLegs, leg: LegSizes): boolean {
  return hasGrown(leg) && legs.getDataOffset(leg.path) === 0;
}

function describeGrowth({ path, recordedSectors }: LegSizes): string {
  return (
    `leg ${path} has grown from ${sectorsToBytes(recordedSectors)} bytes, so its metadata is no longer ` +
    'at the end of the leg, and dmio assemble may not find it'
  );
}

/**
 * Returns the open legs without a label on which `dmio resize` would move the metadata to the end. Performs no I/O,
 * so for a file or an export, it sees only the size that was read at the start or by a resize.
 */
export function listGrownLegs(device: RecordedDevice): readonly string[] {
  const { spec } = device.recordWriter.current;
  if (spec.kind !== 'mirror') return [];
  return listKnownSizes(device)
    .filter(
      (leg) => needsRecord(device.currentLegs, leg) && chooseMetadataEnd(leg, spec) === leg.sectors,
    )
    .map(({ path }) => path);
}

/**
 * Returns by how many bytes a mirror can grow on the legs that dmiod cannot extend, or undefined if there
 * is no such leg. The margin does not count. Like `listGrownLegs`, performs no I/O.
 */
export function computeSpareBytes(
  device: RecordedDevice & { readonly name: string },
): number | undefined {
  const { currentLegs, recordWriter } = device;
  const { spec, mirror } = recordWriter.current;
  // A cluster manager extends the files behind its exports.
  if (spec.kind !== 'mirror' || isManagedExternally(recordWriter.current)) return undefined;
  const fixed = currentLegs.openPaths.filter((path) => !canExtend(device, path));
  const capacities = fixed.map((path) => {
    const offset = currentLegs.getDataOffset(path);
    const sectors = getKnownSectors(currentLegs, path);
    if (currentLegs.isReadOnly) return sectors - offset;
    const recordedSectors = mirror?.legs.find((leg) => leg.path === path)?.deviceSectors ?? sectors;
    const leg = { recordedSectors: recordedSectors - offset, sectors: sectors - offset };
    return computeDefaultCapacity(currentLegs, path, leg, spec);
  });
  if (capacities.length === 0)
    return spec.legs.every((path) => isLegFile(device, path)) ? undefined : 0;
  return sectorsToBytes(Math.max(0, Math.min(...capacities) - spec.sectors));
}

function hasGrown({ recordedSectors, sectors }: LegSizes): boolean {
  return recordedSectors !== 0 && sectors > recordedSectors;
}

/** Returns the sizes of the legs of a writable mirror, and nothing for any other device. */
function listKnownSizes({ currentLegs, recordWriter }: RecordedDevice): LegSizes[] {
  if (currentLegs.isReadOnly) return [];
  return (recordWriter.current.mirror?.legs ?? []).map(({ path, deviceSectors = 0 }) => ({
    path,
    recordedSectors: deviceSectors,
    sectors: getKnownSectors(currentLegs, path),
  }));
}

function getKnownSectors({ devices }: OpenLegs, path: string): number {
  const device = devices.get(path);
  const isDisk = device instanceof FileDevice && device.storage.isDisk;
  return (isDisk ? readDiskSectors(device.storage) : null) ?? device?.sectors ?? 0;
}

async function queryLegSectors({ devices }: OpenLegs, path: string): Promise<number> {
  const device = devices.get(path);
  if (device === undefined) return 0;
  const query = device.readCurrentSectors().catch(fallBackOn(isOperationalError, 0));
  return withTimeout(query, SIZE_QUERY_TIMEOUT_MS, 0);
}
