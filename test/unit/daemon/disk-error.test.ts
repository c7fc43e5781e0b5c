// Tests which errors of Node's fs count as the failure of a disk.
import { getSystemErrorName } from 'node:util';

import { ERRNO } from '../../../core/base/errno.ts';
import { isDiskError } from '../../../daemon/host/os/system-error.ts';
import { DISK_ERRNO_NAMES } from '../../support/disk-errnos.ts';

const toError = (errno: number): object => ({ errno: -errno, code: getSystemErrorName(-errno) });

it('takes every errno of a disk for its failure, except for a shortage', () => {
  const harmless = DISK_ERRNO_NAMES.filter((name) => !isDiskError(toError(ERRNO[name])));
  expect(harmless).toEqual(['ENOSPC', 'ENOMEM', 'EAGAIN']);
});

it.each(['ENOENT', 'EACCES', 'EROFS', 'EMFILE'] as const)(
  'does not blame the disk for %s',
  (name) => {
    expect(isDiskError(toError(ERRNO[name]))).toBe(false);
  },
);
