// The programs of the benchmarks, and the Debian package each comes in.
import { ensure } from '../support/requirements.ts';
import type { Requirement } from '../support/requirements.ts';

export const NEEDS = {
  fio: { command: 'fio', debian: 'fio', why: 'the load' },
  nbdkit: { command: 'nbdkit', debian: 'nbdkit', why: 'a server to compare with, or a leg' },
  // Debian 12 has it in this package, not in qemu-utils.
  quorum: {
    command: 'qemu-storage-daemon',
    debian: 'qemu-system-common',
    why: 'a mirror to compare with',
  },
  nbdcopy: { command: 'nbdcopy', debian: 'libnbd-bin', why: 'a copy to compare a resync with' },
  dd: { command: 'dd', debian: 'coreutils', why: 'another, and drops files from the page cache' },
  gcc: { command: 'gcc', debian: 'gcc', why: 'compiles the limit, limit.c' },
} as const satisfies Record<string, Requirement>;

/** Installs what is missing, or says on stderr what to type. False: the benchmark cannot run. */
export function isEquipped(programs: readonly Requirement[]): boolean {
  return ensure(programs, { who: 'The benchmark needs', again: 'run the benchmark again' });
}
