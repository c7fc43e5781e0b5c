// The check of holes on XFS must not hide them. vm-extra/reflinks tests it on the kernel that has the bug.
import { closeSync, ftruncateSync, openSync, writeSync } from 'node:fs';
import { join } from 'node:path';

import { seekData } from '../../daemon/host/os/seek-data.ts';
import { needs } from '../support/capabilities.ts';
import { mountLoopFilesystem } from '../support/process/faulty-leg.ts';
import { runProgram } from '../support/process/run.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

needs('mounts', 'loop devices');
const dir = createTempDir();
const MIB = 2 ** 20;

it('takes any number of preallocated extents on XFS for a hole', () => {
  const file = join(mountLoopFilesystem(dir, 'xfs'), 'file');
  const fd = openSync(file, 'w+');
  try {
    ftruncateSync(fd, 4 * MIB);
    const commands = Array.from({ length: 200 }, (_, i) => ['-c', `falloc ${8 * i}k 4k`]);
    runProgram('xfs_io', ...commands.flat(), file);
    writeSync(fd, 'data', 2 * MIB);
    expect([0, 2 * MIB, 3 * MIB].map((at) => seekData(fd, at) / MIB)).toEqual([2, 2, 4]);
  } finally {
    closeSync(fd);
  }
});
