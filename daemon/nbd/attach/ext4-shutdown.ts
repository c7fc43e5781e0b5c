/**
 * Finds ext4 that was stopped with `xfs_io -c shutdown` before Linux 6.15, whose options do not show that.
 *
 * After a shutdown, getxattr(2) fails with EIO (`ext4_xattr_get`). On a working filesystem that call can need
 * I/O, so a child process makes it (see filesystems.ts). The child is rarely needed, because ext4 logs a
 * shutdown, and counts its log messages in sysfs since Linux 5.9.
 */
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { ERRNO } from '../../../core/base/errno.ts';
import { isKernelAtLeast } from '../../host/os/kernel-version.ts';
import { runProgram } from '../../host/os/programs.ts';
import { tryReadFile } from '../../host/os/try-read.ts';
import { findMountPath, type MountView } from './mount-views.ts';

const PROBE_PATH = fileURLToPath(new URL('./xattr-probe-main.js', import.meta.url));

/** Watches one ext4 filesystem for as long as it stays in use. */
export class Ext4ShutdownProbe {
  private readonly root: string;
  /** The count of messages at which the filesystem was last known to work. */
  private checkedMessages: number | null = null;
  private isShutDown = false;

  /** @param root the directory that contains /sys and /proc */
  constructor(root: string) {
    this.root = root;
  }

  /**
   * Returns null if there is no sign of a shutdown.
   * @param sysfsName the filesystem's directory in /sys/fs/ext4
   * @param view where the filesystem is mounted, or null if it is out of reach
   */
  async check(sysfsName: string, view: MountView | null): Promise<'shut-down' | 'unknown' | null> {
    if (this.isShutDown) return 'shut-down';
    const kernel = tryReadFile(join(this.root, 'proc/sys/kernel/osrelease'));
    if (kernel === undefined) return 'unknown';
    if (isKernelAtLeast(kernel, 6, 15) || !isKernelAtLeast(kernel, 5, 9)) return null;
    const messages = Number(tryReadFile(join(this.root, 'sys/fs/ext4', sysfsName, 'msg_count')));
    if (Number.isNaN(messages)) return 'unknown';
    // Since Linux 5.17, the count includes the message "mounted filesystem".
    this.checkedMessages ??= isKernelAtLeast(kernel, 5, 17) ? 1 : 0;
    if (messages === this.checkedMessages) return null;
    const path = view && (await findMountPath(this.root, view));
    if (path === null) return 'unknown';
    const errno = Number((await runProgram(process.execPath, [PROBE_PATH, path])).stdout);
    if (errno === ERRNO.ENODATA) {
      this.checkedMessages = messages;
      return null;
    }
    this.isShutDown = errno === ERRNO.EIO;
    return this.isShutDown ? 'shut-down' : 'unknown';
  }
}
