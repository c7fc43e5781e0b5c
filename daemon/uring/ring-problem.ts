import { readFileSync } from 'node:fs';
import { ERRNO, errnoName } from '../../core/base/errno.ts';

/** Why the kernel gives no ring, and what helps. */
export function ringProblem(errno: number): string {
  return `io_uring_setup: ${errnoName(errno)}; ${remedy(errno)}`;
}

function remedy(errno: number): string {
  if (errno === ERRNO.ENOMEM) {
    return 'too little locked memory is allowed: LimitMEMLOCK=infinity, or ulimit -l unlimited, or --engine node';
  }
  const disabled = setting('/proc/sys/kernel/io_uring_disabled');
  if (disabled !== undefined && disabled !== '0') {
    return `sysctl kernel.io_uring_disabled is ${disabled}; 0 allows it`;
  }
  return disabled === undefined && setting('/proc/sys/kernel/osrelease')?.startsWith('4.') === true
    ? 'the kernel is older than io_uring'
    : 'a seccomp filter or a container forbids it, or the kernel was built without';
}

function setting(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8').trim();
  } catch {
    return undefined;
  }
}
