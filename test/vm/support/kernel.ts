// The kernels of user-mode-linux: each a program of its own, made by guest/build.sh.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { existsSync, statfsSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { imageDir } from './image.ts';

/** `newer`: three times as fast, as long as Debian has it. */
export type Kernel = 'newer' | 'debian 12';

/** Two machines at a time, and room for others. */
const MIN_SHM_BYTES = 3 * 2 ** 30;
const KERNEL_ARGS = ['root=/dev/ubda', 'rw', 'quiet', 'loglevel=4', 'con=null', 'con0=null,fd:1'];
const SYSTEMD_ARGS = [
  'systemd.unit=guest.target',
  'systemd.show_status=0',
  'systemd.default_timeout_start_sec=600',
];

/** A machine that goes away with its processes: they are a group. `words`: its disks and what is its own. */
export function startKernel(kernel: Kernel, args: readonly string[]): ChildProcess {
  const image = imageDir();
  const isNewer = kernel === 'newer' && existsSync(join(image, 'newer'));
  return spawn(
    join(image, isNewer ? 'newer/linux.uml' : 'uml/usr/bin/linux.uml'),
    [
      ...args,
      ...KERNEL_ARGS,
      ...SYSTEMD_ARGS,
      'umid=u',
      'panic=-1',
      ...(isNewer ? ['seccomp=on'] : []),
    ],
    {
      // The newer one's loader and libc are named as seen from there.
      cwd: image,
      env: { ...buildEnvironment(), ...(isNewer ? { LD_LIBRARY_PATH: 'newer' } : {}) },
      stdio: ['ignore', 'pipe', 'pipe'],
      detached: true,
    },
  );
}

/**
 * user-mode-linux keeps its memory in a file below TMPDIR; without one in /dev/shm, where it belongs. A container's
 * /dev/shm may be tiny, and a machine whose memory file cannot grow dies in the middle of its work.
 */
function buildEnvironment(): NodeJS.ProcessEnv {
  const excluded = new Set(['TMPDIR', 'TMP', 'TEMP']);
  const kept = Object.entries(process.env).filter(([name]) => !excluded.has(name));
  return { ...Object.fromEntries(kept), ...(hasFreeSpace('/dev/shm') ? {} : { TMPDIR: tmpdir() }) };
}

function hasFreeSpace(dir: string): boolean {
  if (!existsSync(dir)) return false;
  const { bavail, bsize } = statfsSync(dir);
  return bavail * bsize >= MIN_SHM_BYTES;
}
