/*
 * The list of the snapshots that `dmio snapshot mount` has mounted on this host. `dmio` writes the list,
 * and the daemon reads it before a command or retention removes a snapshot.
 *
 * The list is in /run, so it lasts exactly as long as the mounts: it survives a restart of the daemon, and
 * ends with a reboot. Each entry is a symbolic link `OVERLAY.DEVICE@ID` to the mount point, because a link
 * appears atomically, and a daemon that is not root can read it.
 */
import { chmodSync, mkdirSync, readdirSync, readlinkSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import { getErrorCode } from './system-error.ts';

const DIRECTORY = '/run/dmiod_mounted';

export interface MountEntry {
  /** `DEVICE@ID`. */
  readonly exportName: string;
  readonly path: string;
}

/** @param overlay identifies the mount point, and contains no period */
export function addMountEntry(overlay: string, { exportName, path }: MountEntry): void {
  mkdirSync(DIRECTORY, { recursive: true });
  chmodSync(DIRECTORY, 0o755);
  symlinkSync(path, join(DIRECTORY, `${overlay}.${exportName}`));
}

export function removeMountEntry(overlay: string): void {
  for (const name of unlessAbsent(() => readdirSync(DIRECTORY)))
    if (name.startsWith(`${overlay}.`)) rmSync(join(DIRECTORY, name), { force: true });
}

/** @throws Node's system error if the list exists but cannot be read */
export function listMountEntries(): MountEntry[] {
  return unlessAbsent(() => readdirSync(DIRECTORY)).flatMap((name) => {
    const exportName = name.slice(name.indexOf('.') + 1);
    return unlessAbsent(() => [{ exportName, path: readlinkSync(join(DIRECTORY, name)) }]);
  });
}

function unlessAbsent<T>(read: () => T[]): T[] {
  try {
    return read();
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return [];
    throw error;
  }
}
