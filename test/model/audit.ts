// Complete comparisons of devices, legs, snapshots and backups with the model.
import { readdir, readFile, readlink } from 'node:fs/promises';
import { setTimeout as sleep } from 'node:timers/promises';

import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import { Client, IoError } from './client.ts';
import { SECTOR_BYTES } from './content.ts';
import type { Device } from './device.ts';
import type { Host } from './host.ts';
import { getDataOffsetBytes, readLeg } from './storage/legs.ts';
import { check } from './violation.ts';
import type { Backup, World } from './world.ts';

/** Reads the whole device, and requires every leg to hold the same data. Nothing may be writing. */
export async function verifyDevice(device: Device): Promise<void> {
  const data = await Client.use(device, (client) => client.readAll(device.content, device.sectors));
  for (const leg of device.legs) {
    const copy = (await readLeg(leg)).subarray(getDataOffsetBytes(leg)).subarray(0, data.length);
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
  content = world.contents.get(id),
): Promise<void> {
  check(content !== undefined, `${device.name} has the unknown snapshot ${id}`);
  try {
    const sectors = sizeBytes / SECTOR_BYTES;
    await Client.use(device, (client) => client.readAll(content, sectors), { snapshot: id });
  } catch (error) {
    const [store] = (await device.host.call('snapshot-ls', { name: device.name })).devices;
    const dropCause = store?.checkpoints.find((checkpoint) => checkpoint.id === id)?.dropCause;
    if (!(error instanceof IoError && (device.mayDrop(dropCause) || device.isAtRisk))) throw error;
  }
}

export async function verifyBackup(world: World, backup: Backup): Promise<void> {
  const { image, checkpointId, sectors } = backup;
  const data = await readFile(image);
  check(data.length === sectors * SECTOR_BYTES, `${image} has ${data.length} bytes`);
  const problem = world.contents.get(checkpointId)?.observe(data, 0, true);
  check(problem === null, `${image} has wrong data: ${problem}`);
}

/** Waits until the daemons have closed every leg that has been deleted, and every temporary file. */
export async function checkOpenFiles(world: World): Promise<void> {
  let leaked: string[] = [];
  const list = async ({ pid }: Host): Promise<string[]> => {
    const fds = await readdir(`/proc/${pid}/fd`);
    return Promise.all(fds.map((fd) => readlink(`/proc/${pid}/fd/${fd}`).catch(() => '')));
  };
  const isLeaked = (path: string): boolean =>
    (path.startsWith(world.dir) && /( \(deleted\)|\.tmp)$/.test(path)) ||
    (/^\/dev\/loop|\/leg$/.test(path) && !world.storage.legs.has(path));
  const wait = async (): Promise<void> => {
    for (;;) {
      leaked = (await Promise.all(world.hosts.map(list))).flat().filter(isLeaked);
      if (leaked.length === 0) return;
      await sleep(20);
    }
  };
  await world.waitFor(() => `the daemons to close ${leaked.join(', ')}`, wait());
}
