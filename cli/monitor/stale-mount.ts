/**
 * Detects a mount that stays read-only in the monitor's sandbox after the host has made it writable.
 *
 * A sandboxed service gets copies of the host's mounts, and `mount -o remount,rw` does not change the flags
 * of a copy. A monitor that has started during a boot with a read-only /var could thus never queue a mail.
 */
import { resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { findMountPoint, parseMounts, type Mount } from '../../daemon/host/os/mounts.ts';
import { tryReadFile } from '../../daemon/host/os/try-read.ts';

const POLL_MS = 1000;

/**
 * Waits while the filesystem of `path` is read-only. Returns true if the filesystem has then become writable
 * and this process's mount has not. Returns false at once if the filesystem is writable already.
 */
export async function waitForStaleMount(path: string): Promise<boolean> {
  let mount = findMount(path);
  if (mount?.isFilesystemReadOnly !== true) return false;
  while (mount?.isFilesystemReadOnly !== false) {
    await sleep(POLL_MS, undefined, { ref: false });
    mount = findMount(path);
  }
  return mount.isMountReadOnly;
}

function findMount(path: string): Mount | undefined {
  const mounts = parseMounts(tryReadFile('/proc/self/mountinfo') ?? '');
  const innermost = findMountPoint(mounts, resolve(path));
  return mounts.findLast(({ mountPoint }) => mountPoint === innermost);
}
