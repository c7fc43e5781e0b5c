// Reads the settings that the daemon's cgroup gives it.
import { totalmem } from 'node:os';
import { join } from 'node:path';

import { tryReadFile } from './try-read.ts';

/** Reads a setting of this process's cgroup and of each one above it, as far as cgroup v2 has the setting. */
export function readCgroupSettings(name: string): readonly string[] {
  const [, cgroup = ''] = /^0::(.*)$/m.exec(tryReadFile('/proc/self/cgroup') ?? '') ?? [];
  const parts = cgroup.split('/');
  return parts.flatMap(
    (_, i) => tryReadFile(join('/sys/fs/cgroup', ...parts.slice(0, i + 1), name)) ?? [],
  );
}

/** Returns the size of the RAM, or the lowest limit that a cgroup imposes on this process. */
export function readMemoryLimitBytes(): number {
  // Node.js also knows cgroup v1, but does not see the limit of a slice. Its result is 0 without a limit.
  const limits = ['memory.max', 'memory.high'].flatMap(readCgroupSettings).map(Number);
  return Math.min(totalmem(), ...[process.constrainedMemory(), ...limits].filter((n) => n > 0));
}
