// The external programs that the benchmarks need, and their Debian packages.
import { ensureRequirements } from '../support/requirements.ts';
import type { Requirement } from '../support/requirements.ts';

export const BENCH_REQUIREMENTS = {
  fio: { command: 'fio', debianPackage: 'fio', reason: 'generates the load' },
  nbdkit: {
    command: 'nbdkit',
    debianPackage: 'nbdkit',
    reason: 'is a server to compare with, and serves remote legs',
  },
  // Debian 12 ships qemu-storage-daemon in this package, not in qemu-utils.
  quorum: {
    command: 'qemu-storage-daemon',
    debianPackage: 'qemu-system-common',
    reason: 'provides a mirror to compare with',
  },
  qemuImg: {
    command: 'qemu-img',
    debianPackage: 'qemu-utils',
    reason: "creates the images for qemu's copy-before-write filter",
  },
  nbdcopy: {
    command: 'nbdcopy',
    debianPackage: 'libnbd-bin',
    reason: 'is a baseline for resync speed',
  },
  dd: {
    command: 'dd',
    debianPackage: 'coreutils',
    reason: 'is a baseline for resync speed, and evicts files from the page cache',
  },
  gcc: {
    command: 'gcc',
    debianPackage: 'gcc',
    reason: 'compiles the minimal reference server, limit.c',
  },
} as const satisfies Record<string, Requirement>;

/**
 * Installs missing programs if possible, and otherwise prints the installation command on stderr.
 * Returns false if the benchmark cannot run.
 */
export function ensureBenchTools(programs: readonly Requirement[]): boolean {
  return ensureRequirements(programs, {
    subject: 'The benchmark needs',
    retryHint: 'run the benchmark again',
  });
}
