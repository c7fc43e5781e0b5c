/**
 * `resize` of a set with the native log: core/mirror/format/grow.ts, while the device is suspended.
 *
 *   suspend -> freeze (the set records no more) -> every leg in sync, no region in doubt? else go on
 *           -> its legs say that it is longer -> it starts from what they say -> go on
 *
 * From the first word to the legs on the old set must not go on: it would write where it had its
 * metadata. So whatever has come of it, a new one takes its place, as after a crash.
 */
import { bytesOfSectors } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { mayGrow, roomAfterGrowth } from '../../../core/mirror/format/grow.ts';
import type { Device } from '../device.ts';
import { goOn, suspend } from './reload.ts';
import { growLegs } from '../../legs/metadata.ts';
import { geometryOf } from '../../table/geometry.ts';
import { readSet, startAnew } from './restart-mirror.ts';

/** How much data a leg of the set holds that is so long now. */
export async function dataRoom(
  { runner }: Device,
  table: string,
): Promise<(path: string, sectors: number) => number> {
  const record = await runner.call('mirror-record', null);
  const laid = new Map(record?.legs.map(({ path, deviceSectors }) => [path, deviceSectors]));
  const { sectors: dataSectors, regionSectors } = geometryOf(table);
  return (path, sectors) => {
    const leg = { laidSectors: laid.get(path) ?? sectors, sectors };
    return roomAfterGrowth(leg, { dataSectors, regionSectors });
  };
}

/** @throws ControlError the device serves as before, or says what it waits for */
export async function growNativeSet(device: Device, dataSectors: number): Promise<void> {
  await suspend(device, true);
  try {
    await growSuspended(device, dataSectors);
  } finally {
    await goOn(device);
  }
}

async function growSuspended(device: Device, dataSectors: number): Promise<void> {
  const { runner, name } = device;
  const { record, eventNr } = await runner.call('freeze', { mayLose: false });
  let why = '';
  try {
    const before = await readSet(device, record);
    if (!mayGrow(before.plan.assembly)) {
      throw new ControlError(
        'busy',
        `cannot resize ${name}: its legs may differ. Wait until the mirror is in sync`,
      );
    }
    device.unfinished = () => startAnew(device, record, eventNr);
    why = await growLegs(before.plan, before.blocks, dataSectors);
  } catch (error) {
    if (device.unfinished === null) await runner.call('thaw', null);
    throw error;
  }
  await device.unfinished();
  if (why === '') return;
  const has = bytesOfSectors(runner.below().sectors);
  throw new ControlError(
    'io',
    `I/O error while resizing ${name} (${why}). Its size is now ${has} bytes`,
  );
}
