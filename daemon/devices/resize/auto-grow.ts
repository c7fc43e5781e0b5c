/**
 * Enlarges the snapshot store of a mirror on leg files, when the snapshot layer asks for space or a
 * rollback lacks it. The store doubles, as far as its limit and the filesystems allow.
 *
 * In Kubernetes, the legs are exports that only the cluster manager can enlarge, so the daemon waits for that manager.
 */
import { fstat } from 'node:fs';
import { statfs } from 'node:fs/promises';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { ignore } from '../../../core/base/expected-errors.ts';
import { NEARLY_FULL, type SnapshotStatus } from '../../../core/base/snapshots.ts';
import { sectorsCeil, sectorsFloor, sectorsToBytes } from '../../../core/base/units.ts';
import { isControlError } from '../../../core/control/error.ts';
import { BLOCK_SECTORS, roundUp } from '../../../core/snapshot/layout.ts';
import { GROWTH_WAIT_MS, NO_LONGER_FULL } from '../../../core/snapshot/space.ts';
import { getExtendableFile } from '../../legs/reserve-metadata.ts';
import { findLegHost } from '../../legs/extendable.ts';
import { fetchSpareBytes } from '../peers/legs.ts';
import { toSpace } from '../../host/os/space.ts';
import { isManagedExternally } from '../../state/device-record.ts';
import type { Device } from '../device.ts';
import { listActiveLegs } from './grow.ts';
import { areLegsFiles, StoreGrowth, withStoreLock } from './store.ts';
import type { DeviceManager } from '../manager.ts';

const POLL_MS = 100;

/** The size and the newest checkpoint that each store had when its manager last failed to enlarge it. */
const unanswered = new WeakMap<Device, string>();

/** Handles the request of a device's snapshot layer for a larger store. Never rejects. */
export async function provideSpace(manager: DeviceManager, name: string): Promise<void> {
  const device = manager.devices.findRunning(name);
  if (device === undefined) return;
  if (isManagedExternally(device.definition) && !areLegsFiles(device))
    await waitForManager(manager, device).catch(ignore(isControlError));
  else await growStore(manager, device);
  // A device that has stopped needs no answer.
  await device.runner.call('snapshot-answer-space', null).catch(ignore(isControlError));
}

/**
 * Reports that the store is nearly full, and waits until the cluster manager has resized it, so that a burst
 * of writes does not fail. A manager that has no space is awaited only once for each new snapshot,
 * because every write to the full store would otherwise pause again.
 */
async function waitForManager(manager: DeviceManager, device: Device): Promise<void> {
  const status = await device.getStoreStatus();
  if (status === null) return;
  const { storeSectors, usedBytes, capacityBytes, checkpoints } = status;
  const state = `${storeSectors} ${checkpoints.at(-1)?.id}`;
  const isPending = (now: SnapshotStatus | null): boolean =>
    now?.storeSectors === storeSectors && now.usedBytes >= now.capacityBytes * NEARLY_FULL;
  if (!isPending(status) || unanswered.get(device) === state) return;
  const kind = 'snapshot-store-nearly-full';
  const kept = await device.runner.call('snapshot-list-kept', null);
  manager.publish(device.name, { kind, leg: null, usedBytes, capacityBytes, kept });
  for (const endMs = performance.now() + GROWTH_WAIT_MS; performance.now() < endMs;) {
    await sleep(POLL_MS);
    if (!isPending(await device.getStoreStatus())) return;
  }
  unanswered.set(device, state);
}

/** Tries to enlarge the store by at least `neededBytes`. Returns true if the store has grown. */
export async function growStore(
  manager: DeviceManager,
  device: Device,
  neededBytes?: number,
): Promise<boolean> {
  const storeBytes = await growStoreAutomatically(device, neededBytes).catch((error: unknown) => {
    const fields = { device: device.name, error: String(error) };
    manager.log.warn(fields, 'cannot enlarge the snapshot store automatically');
    return null;
  });
  if (storeBytes === null) return false;
  manager.publish(device.name, { kind: 'snapshot-store-grown', leg: null, storeBytes });
  return true;
}

/**
 * Enlarges the store by at least `neededBytes`. Returns the new size of the store in bytes, or null
 * if the legs are not files, the limit is reached or a filesystem has too little free space.
 * @throws ControlError as `resizeWithStore`, for example if a leg fails meanwhile
 */
function growStoreAutomatically(device: Device, neededBytes = 0): Promise<number | null> {
  return withStoreLock(device, async () => {
    if (!areLegsFiles(device) || device.state.kind !== 'active') return null;
    const status = await device.getStoreStatus();
    if (status === null) return null;
    const { originSectors, storeSectors, limitSectors } = status;
    // An earlier growth may have answered the request already.
    if (neededBytes === 0 && status.usedBytes < status.capacityBytes * NO_LONGER_FULL) return null;
    // The allowance covers the tables for the added slots.
    const neededSectors = sectorsCeil(Math.ceil(neededBytes * 1.01) + status.chunkBytes);
    const maxSectors = Math.min(limitSectors, storeSectors + (await measureSpareSectors(device)));
    const wantedSectors = storeSectors + Math.max(storeSectors, neededSectors);
    const sectors = Math.min(
      maxSectors - (maxSectors % BLOCK_SECTORS),
      roundUp(wantedSectors, BLOCK_SECTORS),
    );
    if (sectors < storeSectors + neededSectors) return null;
    const plan = await device.runner.call('snapshot-plan-growth', {
      originSectors,
      storeSectors: sectors,
    });
    if (!plan.ok || plan.value - originSectors > maxSectors) return null;
    const growth = new StoreGrowth(device, `enlarge the snapshot store of ${device.name}`);
    await growth.growStore(status, originSectors, { snapshotSpaceBytes: sectorsToBytes(sectors) });
    return sectorsToBytes(plan.value - originSectors);
  });
}

/** Returns by how many sectors the active leg files can grow together without using any reserve. */
async function measureSpareSectors(device: Device): Promise<number> {
  const { name, currentLegs } = device;
  const legs = await listActiveLegs(device);
  const files = legs.flatMap((leg) => getExtendableFile(currentLegs, leg) ?? []);
  const hosts = legs.flatMap((leg) => findLegHost(name, leg) ?? []);
  const onPeers = await Promise.all(hosts.map((host) => fetchSpareBytes(name, host)));
  const found = await Promise.all(
    files.map(async (file) => {
      const { dev } = await file.runCall((fd) => promisify(fstat)(fd));
      const stats = await file.runCall((fd) => statfs(`/proc/self/fd/${fd}`));
      const { freeBytes, reserveBytes } = toSpace(stats);
      return { dev, spareBytes: Math.max(0, freeBytes - reserveBytes) };
    }),
  );
  const shares = found.map(
    ({ dev, spareBytes }) => spareBytes / found.filter((other) => other.dev === dev).length,
  );
  return sectorsFloor(Math.floor(Math.min(...shares, ...onPeers)));
}
