import { statfsSync } from 'node:fs';

import { toSpace } from '../../../daemon/host/os/space.ts';
import { readSourceFiles } from '../../support/repository/sources.ts';

it('counts blocks in units of frsize, although virtiofs may prefer transfers of 1 MiB', () => {
  const stats = Object.assign(statfsSync('/'), {
    bsize: 2 ** 20,
    frsize: 4096,
    blocks: 1000,
    bfree: 600,
    bavail: 500,
  });
  expect(toSpace(stats)).toEqual({
    totalBytes: 1000 * 4096,
    usedBytes: 400 * 4096,
    freeBytes: 500 * 4096,
    reserveBytes: 100 * 4096,
  });
});

it('is the only code that converts the free blocks of a filesystem', () => {
  const readers = readSourceFiles('.ts').filter(
    ({ path, text }) => !path.startsWith('test/') && /\b(bavail|bfree)\b/.test(text),
  );
  expect(readers.map(({ path }) => path)).toEqual(['daemon/host/os/space.ts']);
});
