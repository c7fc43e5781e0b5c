/**
 * Legs with the native log that have become longer carry their metadata where they ended before, and on record
 * alone is where that was. So nothing forgets it without a word, and who makes a device looks there, too.
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { bytesOfSectors } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { newEnd, roomAfterGrowth, type GrownLeg } from '../../../core/mirror/format/grow.ts';
import type { StateStore } from '../../state/store.ts';
import { geometryOf } from '../../table/geometry.ts';
import { isNativeTable } from '../../table/table.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { DeviceRecorder } from '../../state/device-record.ts';

/** A file system that has stopped does not say how long a leg is. */
const LOOK_MS = 1000;

/** A device that may be on record. */
interface Kept {
  readonly name: string;
  readonly legs: OpenLegs;
  readonly recorder: DeviceRecorder | null;
}

/** How long legs were when they got their metadata, by the records that name them. */
export type LaidLengths = ReadonlyMap<string, readonly number[]>;

export function laidOnRecord(store: StateStore | null): LaidLengths {
  const lengths = new Map<string, readonly number[]>();
  for (const { legs } of store?.deviceFiles() ?? []) {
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
export async function refuseGrown({ name, legs, recorder }: Kept): Promise<void> {
  const record = recorder?.current;
  if (record === undefined || !isNativeTable(record.table.join('\n'))) return;
  const known = record.mirror?.legs.map(async ({ path, deviceSectors = 0 }) => {
    return { path, laidSectors: deviceSectors, sectors: await lengthOf(legs, path) };
  });
  const all = await Promise.all(known ?? []);
  const grown = all.find(({ laidSectors, sectors }) => laidSectors !== 0 && sectors > laidSectors);
  if (grown === undefined) return;
  const had = bytesOfSectors(grown.laidSectors);
  const resize = isMovedByResize(all, record.table.join('\n'))
    ? `move the metadata with dmio resize ${name}, or `
    : '';
  throw new ControlError(
    'would-lose-data',
    `cannot remove device ${name}: leg ${grown.path} has grown from ${had} bytes, so its ` +
      `metadata is no longer at the end and could not be found again. First ${resize}restore the ` +
      'previous size of the leg. To remove the device anyway, use --force',
  );
}

/** The set has room to grow, and with it the metadata of every leg that has grown. */
function isMovedByResize(legs: readonly GrownLeg[], table: string): boolean {
  const { sectors: dataSectors, regionSectors } = geometryOf(table);
  const geometry = { dataSectors, regionSectors };
  const room = Math.min(...legs.map((leg) => roomAfterGrowth(leg, geometry)));
  const next = { dataSectors: room, regionSectors };
  return room > dataSectors && legs.every((leg) => newEnd(leg, dataSectors, next) === leg.sectors);
}

/** 0: nobody can tell. */
async function lengthOf({ devices, stacked }: OpenLegs, path: string): Promise<number> {
  const device = devices.get(path);
  if (device === undefined) return stacked.get(path)?.below.sectors ?? 0;
  const now = device.sectorsNow().catch(() => 0);
  return Promise.race([now, sleep(LOOK_MS, 0, { ref: false })]);
}
