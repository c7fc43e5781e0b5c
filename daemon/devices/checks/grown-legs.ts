/**
 * Legs with the native log that have become longer carry their metadata where they ended before, and on record
 * alone is where that was. So nothing forgets it without a word, and who makes a device looks there, too.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  chooseMetadataEnd,
  computeGrownCapacity,
  type GrownLeg,
} from '../../../core/mirror/format/grow.ts';
import type { StateStore } from '../../state/store.ts';
import { parseMirrorGeometry } from '../../table/geometry.ts';
import { isNativeTable } from '../../table/table.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { DeviceRecordWriter } from '../../state/device-record.ts';

/** A file system that has stopped does not say how long a leg is. */
const SIZE_QUERY_TIMEOUT_MS = 1000;

/** A device that may be on record. */
interface RecordedDevice {
  readonly name: string;
  readonly getCurrentLegs: OpenLegs;
  readonly recordWriter: DeviceRecordWriter | null;
}

/** How long legs were when they got their metadata, by the records that name them. */
export type FormattedSizes = ReadonlyMap<string, readonly number[]>;

export function getRecordedLegSizes(store: StateStore | null): FormattedSizes {
  const lengths = new Map<string, readonly number[]>();
  for (const { legs } of store?.listDeviceFiles() ?? []) {
    for (const { path, deviceSectors } of legs) {
      lengths.set(path, [...(lengths.get(path) ?? []), deviceSectors]);
    }
  }
  return lengths;
}

/**
 * For who is to delete the record of a device.
 * @throws ControlError would-lose-data
 */
export async function checkNoGrownLegs({
  name,
  getCurrentLegs,
  recordWriter,
}: RecordedDevice): Promise<void> {
  const record = recordWriter?.current;
  if (record === undefined || !isNativeTable(record.table.join('\n'))) return;
  const queries = record.mirror?.legs.map(async ({ path, deviceSectors = 0 }) => {
    return {
      path,
      recordedSectors: deviceSectors,
      sectors: await queryLegSectors(getCurrentLegs, path),
    };
  });
  const sizes = await Promise.all(queries ?? []);
  const grown = sizes.find(
    ({ recordedSectors, sectors }) => recordedSectors !== 0 && sectors > recordedSectors,
  );
  if (grown === undefined) return;
  const oldBytes = sectorsToBytes(grown.recordedSectors);
  const resizeHint = resizeMovesMetadata(sizes, record.table.join('\n'))
    ? `move the metadata with dmio resize ${name}, or `
    : '';
  throw new ControlError(
    'would-lose-data',
    `cannot remove device ${name}: leg ${grown.path} has grown from ${oldBytes} bytes, so its ` +
      `metadata is no longer at the end and could not be found again. First ${resizeHint}restore the ` +
      'previous size of the leg. To remove the device anyway, use --force',
  );
}

/** The set has room to grow, and with it the metadata of every leg that has grown. */
function resizeMovesMetadata(legs: readonly GrownLeg[], table: string): boolean {
  const { sectors: dataSectors, regionSectors } = parseMirrorGeometry(table);
  const geometry = { dataSectors, regionSectors };
  const capacity = Math.min(...legs.map((leg) => computeGrownCapacity(leg, geometry)));
  const next = { dataSectors: capacity, regionSectors };
  return (
    capacity > dataSectors &&
    legs.every((leg) => chooseMetadataEnd(leg, dataSectors, next) === leg.sectors)
  );
}

/** 0: nobody can tell. */
async function queryLegSectors({ devices, stacked }: OpenLegs, path: string): Promise<number> {
  const device = devices.get(path);
  if (device === undefined) return stacked.get(path)?.lowerInfo.sectors ?? 0;
  const query = device.readCurrentSectors().catch(() => 0);
  return Promise.race([query, sleep(SIZE_QUERY_TIMEOUT_MS, 0, { ref: false })]);
}
