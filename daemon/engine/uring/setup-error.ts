// Turns a failure of io_uring_setup(2) into a message for the administrator.

import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import { tryReadFile } from '../../host/os/try-read.ts';

export function describeRingSetupError(errno: number): string {
  return `io_uring_setup: ${errnoName(errno)}; ${describeLikelyCause(errno)}`;
}

function describeLikelyCause(errno: number): string {
  if (errno === ERRNO.ENOMEM) {
    return (
      'the locked memory limit is too low. Set LimitMEMLOCK=infinity, ' +
      'run ulimit -l unlimited, or use --engine node'
    );
  }
  const disabled = tryReadFile('/proc/sys/kernel/io_uring_disabled');
  if (disabled !== undefined && disabled !== '0') {
    return `sysctl kernel.io_uring_disabled is ${disabled}. Set it to 0 to allow io_uring`;
  }
  return disabled === undefined &&
    tryReadFile('/proc/sys/kernel/osrelease')?.startsWith('4.') === true
    ? 'the kernel is too old for io_uring'
    : 'a seccomp filter or container policy blocks io_uring, or the kernel was built without it';
}
