/**
 * Manages this host's leg files for the peers. The leg of the volume NAME is the file NAME.img in the
 * directory of `[peers]`, which the linear device NAME.leg exports. Every step can be repeated.
 */
import { stat, statfs } from 'node:fs/promises';
import { dirname, join } from 'node:path';

import { fallBackOn, isSystemError } from '../../../core/base/expected-errors.ts';
import { formatBytes, sectorsFloor } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegDeviceName, toLegDeviceName } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import type { PeerAnswer, PeerRequest } from '../../devices/peers/messages.ts';
import { hasData } from '../../legs/erase.ts';
import { pathMayExist } from '../../legs/open-leg.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import { deleteLegPath, extendLegPath, syncLegDirectory } from '../../host/files/leg-path.ts';
import { resolveTrustedPath } from '../../host/files/trusted-path.ts';
import { makeDirectory } from '../../host/os/filesystem.ts';
import { toSpace } from '../../host/os/space.ts';
import { requirePeers } from '../../nbd/remote/peers.ts';
import { MIN_SPARE_BYTES } from '../../devices/peers/legs.ts';
import { resizeDevice } from '../../devices/resize/resize.ts';
import { checkLegsDeletable } from '../../devices/snapshots/holds.ts';
import { listHeldSnapshots } from '../../legs/inspect/holds.ts';
import { create } from './create.ts';
import type { Call } from './handler.ts';
import { remove } from './remove.ts';

/** @throws ControlError with code `exists` if a device that an operator has created has the leg's name */
function locateLeg({ devices }: DeviceManager, volume: string): { name: string; path: string } {
  const name = toLegDeviceName(volume);
  const path = join(requirePeers().directory, `${volume}.img`);
  const spec = devices.findDefinition(name)?.spec;
  if (!devices.has(name) || (spec?.kind === 'linear' && spec.legs[0] === path))
    return { name, path };
  throw new ControlError('exists', `its device ${name} does not export ${path}`);
}

/** Returns the free space of the directory, less a reserve. */
export async function measureSpareBytes(): Promise<number> {
  const { directory } = requirePeers();
  const { freeBytes, reserveBytes } = toSpace(await statfs(directory));
  return Math.max(0, freeBytes - reserveBytes);
}

/**
 * Exports the leg file, after creating it if it is missing. An existing export is opened again, because
 * the disk below it may have been replaced. Never changes an existing file.
 * @throws ControlError with code `no-space`; with code `busy` if the export is in use, unless `force` is set
 */
export async function createLegFile(
  volume: string,
  { sizeBytes, dataBytes, force }: PeerRequest<'leg-create'>,
  call: Call<'create'>,
): Promise<PeerAnswer<'leg-create'>> {
  const { manager } = call;
  const { name, path } = locateLeg(manager, volume);
  await provideDirectory(manager, force);
  const spareBytes = await measureSpareBytes();
  const isCreated = !(await pathMayExist(path)) || (await stat(path)).size === 0;
  if (isCreated && spareBytes < Math.min(sizeBytes, MIN_SPARE_BYTES)) {
    const reason = `${dirname(path)} has only ${formatBytes(spareBytes)} to spare`;
    throw new ControlError('no-space', `${reason}. Free some space there`);
  }
  if (manager.has(name)) await remove({ name, force }, call);
  if (isCreated) await extendLegPath(path, sizeBytes, true).catch(throwRefusal);
  const { sizeBytes: foundBytes } = await create({ name, linear: path }, call);
  const file = manager.devices.getRunning(name).currentLegs.getBlockDevice(path);
  const isBlank =
    file !== undefined &&
    foundBytes === sizeBytes &&
    !(await hasData(file, sectorsFloor(dataBytes))) &&
    (await listHeldSnapshots(file)).length === 0;
  return { isCreated, isBlank, spareBytes };
}

/**
 * Creates the directory for the first leg of this host, or directly below the mount point of a new disk.
 * If it is missing otherwise, its disk is probably not mounted. A new leg would then fill another
 * filesystem, and the old file would reappear as that leg.
 */
async function provideDirectory({ devices }: DeviceManager, isReplacement: boolean): Promise<void> {
  const { directory } = requirePeers();
  await resolveTrustedPath(directory).catch(throwRefusal);
  if (await pathMayExist(directory)) return;
  const hasHadLegs = isReplacement || [...devices.keys()].some(isLegDeviceName);
  if (hasHadLegs && !(await isMountPoint(dirname(directory)))) {
    const remedy = `Mount its disk. If the disk is new, run there: mkdir -m 700 ${shellQuote(directory)}`;
    throw new ControlError('io', `${directory} is missing. ${remedy}`);
  }
  makeDirectory(directory, 0o700);
}

/** Returns true if `path` is on another filesystem than its parent, which is false for the root directory. */
async function isMountPoint(path: string): Promise<boolean> {
  const found = await Promise.all([stat(path), stat(`${path}/..`)]).catch(
    fallBackOn(isSystemError, null),
  );
  return found !== null && found[0].dev !== found[1].dev;
}

/** Extends the leg file and its export to at least `sizeBytes`. */
export async function growLegFile(
  volume: string,
  sizeBytes: number,
  { manager, signal }: Call<'create'>,
): Promise<void> {
  const device = manager.devices.getRunning(locateLeg(manager, volume).name);
  if (device.exported.sizeBytes >= sizeBytes) return;
  await manager.withNameLock(device.name, () => resizeDevice(device, { sizeBytes }, signal));
}

/**
 * Deletes the leg file, its export and its owner. Returns false if there was no such export.
 * @throws ControlError with code `busy` if the export is in use; with code `would-lose-data` for a held snapshot
 */
export async function deleteLegFile(volume: string, call: Call<'remove'>): Promise<boolean> {
  const { devices, server } = call.manager;
  const { name, path } = locateLeg(call.manager, volume);
  // The owner outlives an interrupted deletion. A file without either is not known to be a leg.
  if (!devices.has(name) && server.owners.getOwner(name) === null) return false;
  await checkLegsDeletable(devices.findRunning(name));
  if (devices.has(name)) await remove({ name }, call);
  if (await pathMayExist(path)) await deleteFile(path);
  await call.manager.context.store.outdated.remove(name);
  await server.owners.clear(name, { force: false, resetEpoch: true });
  return true;
}

export async function deleteFile(path: string): Promise<void> {
  await deleteLegPath(path).catch(throwRefusal);
  await syncLegDirectory(path);
}

function throwRefusal(error: unknown): never {
  throw openErrorToControlError(error);
}
