// Complete comparisons of devices, legs, snapshots and backups with the model.
import { readFile } from 'node:fs/promises';

import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import { Client, IoError } from './client.ts';
import { SECTOR_BYTES } from './content.ts';
import type { Device } from './device.ts';
import { readLeg } from './storage/legs.ts';
import { check } from './violation.ts';
import type { Backup, World } from './world.ts';

/** Reads the whole device, and requires every leg to hold the same data. Nothing may be writing. */
export async function verifyDevice(device: Device): Promise<void> {
  const data = await Client.use(device, (client) => client.readAll(device.content, device.sectors));
  for (const leg of device.legs) {
    const copy = (await readLeg(leg)).subarray(0, data.length);
    if (copy.equals(data)) continue;
    const sector = Math.floor(data.findIndex((byte, i) => byte !== copy[i]) / SECTOR_BYTES);
    check(false, `${device.name} is healthy, but ${leg.label} differs at sector ${sector}`);
  }
}

/** Reads a whole snapshot. That may fail only if the store drops the snapshot meanwhile. */
export async function verifySnapshot(
  world: World,
  device: Device,
  { id, sizeBytes }: CheckpointInfo,
): Promise<void> {
  const content = world.contents.get(id);
  check(content !== undefined, `${device.name} has the unknown snapshot ${id}`);
  try {
    const sectors = sizeBytes / SECTOR_BYTES;
    await Client.use(device, (client) => client.readAll(content, sectors), { snapshot: id });
  } catch (error) {
    const [store] = (await device.host.call('snapshot-ls', { name: device.name })).devices;
    const dropCause = store?.checkpoints.find((checkpoint) => checkpoint.id === id)?.dropCause;
    if (!(error instanceof IoError) || dropCause !== 'store-full') throw error;
  }
}

export async function verifyBackup(world: World, backup: Backup): Promise<void> {
  const { image, checkpointId, sectors } = backup;
  const data = await readFile(image);
  check(data.length === sectors * SECTOR_BYTES, `${image} has ${data.length} bytes`);
  const problem = world.contents.get(checkpointId)?.observe(data, 0, true);
  check(problem === null, `${image} has wrong data: ${problem}`);
}
