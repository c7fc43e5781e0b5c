// Starts a user-mode-linux kernel for the VM tests. Each kernel is an executable that
// guest/build.sh provides.
import { spawn } from 'node:child_process';
import type { ChildProcess } from 'node:child_process';
import { existsSync, readFileSync, statfsSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

import { imageDir } from './image.ts';

/**
 * The guest kernel to run. `newer` is a recent kernel that intercepts system calls with seccomp
 * instead of ptrace, and is three times faster than Debian 12's. If build.sh could not download it,
 * `newer` runs Debian 12's kernel too.
 */
export type Kernel = 'newer' | 'debian 12';

/**
 * Free space required in /dev/shm: the memory of two concurrent guests, plus headroom for other
 * users.
 */
const MIN_SHM_BYTES = 3 * 2 ** 30;
const KERNEL_ARGS = ['root=/dev/ubda', 'rw', 'quiet', 'loglevel=4', 'con=null', 'con0=null,fd:1'];
const SYSTEMD_ARGS = [
  'systemd.unit=guest.target',
  'systemd.show_status=0',
  'systemd.default_timeout_start_sec=600',
];

/**
 * Starts the kernel in a new process group, so that the whole guest can be killed at once. `args`
 * are the guest's own kernel parameters, such as its disks and memory size. The console is the
 * child's stdout.
 */
export function startKernel(kernel: Kernel, args: readonly string[]): ChildProcess {
  const image = imageDir();
  const isNewer = kernel === 'newer' && existsSync(join(image, 'newer'));
  return spawn(
    'taskset',
    [
      ...['--cpu-list', String(chooseCpu())],
      ...(isNewer
        ? ['env', 'LD_LIBRARY_PATH=newer', join(image, 'newer/linux.uml')]
        : [join(image, 'uml/usr/bin/linux.uml')]),
      ...KERNEL_ARGS,
      ...SYSTEMD_ARGS,
      ...args,
      'umid=u',
      'panic=-1',
      ...(isNewer ? ['seccomp=on'] : []),
    ],
    {
      // The newer kernel finds its dynamic loader and libc relative to this directory.
      cwd: image,
      env: buildEnvironment(),
      stdio: ['ignore', 'pipe', 'pipe'],
      detached: true,
    },
  );
}

/**
 * Returns the host CPU for the guests of this Jest worker. Each system call and page fault in a guest switches between
 * two host processes, which is faster if both run on the same CPU.
 */
function chooseCpu(): number {
  const status = readFileSync('/proc/self/status', 'utf8');
  const mask = BigInt(
    `0x${/^Cpus_allowed:\s*(\S+)/m.exec(status)?.[1]?.replaceAll(',', '') ?? ''}`,
  );
  const cpus = mask
    .toString(2)
    .split('')
    .reverse()
    .flatMap((bit, cpu) => (bit === '1' ? [cpu] : []));
  return cpus[Number(process.env['JEST_WORKER_ID'] ?? 0) % cpus.length] ?? 0;
}

/**
 * Returns this process's environment, adjusted for the kernel. user-mode-linux keeps the guest's
 * memory in a file in TMPDIR, or in /dev/shm if TMPDIR is unset. /dev/shm is preferred, so TMPDIR,
 * TMP and TEMP are removed. But /dev/shm can be tiny in a container, and a guest crashes if its
 * memory file cannot grow, so TMPDIR is set if /dev/shm has too little free space.
 */
function buildEnvironment(): NodeJS.ProcessEnv {
  const excluded = new Set(['TMPDIR', 'TMP', 'TEMP']);
  const kept = Object.entries(process.env).filter(([name]) => !excluded.has(name));
  return { ...Object.fromEntries(kept), ...(hasFreeSpace('/dev/shm') ? {} : { TMPDIR: tmpdir() }) };
}

/** Returns whether `dir` exists and has at least MIN_SHM_BYTES free. */
function hasFreeSpace(dir: string): boolean {
  if (!existsSync(dir)) return false;
  const { bavail, bsize } = statfsSync(dir);
  return bavail * bsize >= MIN_SHM_BYTES;
}
