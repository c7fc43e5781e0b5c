/**
 * Reserves file descriptors while the daemon starts its devices. If the devices used up the
 * descriptor limit, the daemon could not accept a command to remove a device.
 */
import { closeSync, openSync } from 'node:fs';

import { isSystemError } from '../../../core/base/expected-errors.ts';
import { tryReadFile } from './try-read.ts';

/**
 * Enough for `dmio remove`: a descriptor for its connection, one for its previous connection, which
 * the daemon may not have closed yet, and one for the file in which the daemon saves the resulting
 * state. The reserve is minimal because devices may need the rest.
 */
export const CONTROL_FDS = 3;

/**
 * Runs `work` while holding `CONTROL_FDS` descriptors, and frees those descriptors afterward. If fewer
 * descriptors are available, `work` runs anyway.
 */
export async function withReservedFds(work: () => Promise<void>): Promise<void> {
  const reserved = reserveFds(CONTROL_FDS);
  try {
    await work();
  } finally {
    for (const fd of reserved) closeSync(fd);
  }
}

/** Returns the soft RLIMIT_NOFILE of this process, or Infinity if it is unknown. */
export function readFdLimit(): number {
  const [, limit] = /^Max open files +(\d+)/m.exec(tryReadFile('/proc/self/limits') ?? '') ?? [];
  return Number(limit ?? Infinity);
}

function reserveFds(count: number): readonly number[] {
  const fds: number[] = [];
  try {
    while (fds.length < count) fds.push(openSync('/dev/null', 'r'));
  } catch (error) {
    // If an open fails, continue with the descriptors reserved so far.
    if (!isSystemError(error)) throw error;
  }
  return fds;
}
