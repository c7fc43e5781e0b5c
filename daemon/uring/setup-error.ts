import { readFileSync } from 'node:fs';
import { ERRNO, errnoName } from '../../core/base/errno.ts';

/** Why the kernel gives no ring, and what helps. */
export function describeRingSetupError(errno: number): string {
  return `io_uring_setup: ${errnoName(errno)}; ${suggestRemedy(errno)}`;
}

function suggestRemedy(errno: number): string {
  if (errno === ERRNO.ENOMEM) {
    return (
      'the locked memory limit is too low. Set LimitMEMLOCK=infinity, ' +
      'run ulimit -l unlimited, or use --engine node'
    );
  }
  const disabled = readSysctl('/proc/sys/kernel/io_uring_disabled');
  if (disabled !== undefined && disabled !== '0') {
    return `sysctl kernel.io_uring_disabled is ${disabled}. Set it to 0 to allow io_uring`;
  }
  return disabled === undefined &&
    readSysctl('/proc/sys/kernel/osrelease')?.startsWith('4.') === true
    ? 'the kernel is too old for io_uring'
    : 'a seccomp filter or container policy blocks io_uring, or the kernel was built without it';
}

function readSysctl(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8').trim();
  } catch {
    return undefined;
  }
}
