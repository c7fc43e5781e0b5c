// Tests that leg files get their space on a filesystem with the fallocate(2) modes of NFS 4.2.
import { statSync } from 'node:fs';
import { join } from 'node:path';

import { ERRNO } from '../../../core/base/errno.ts';
import { openFileDevice } from '../../../daemon/host/files/open-file.ts';
import { FALLOC_FL, systemCalls, type SystemCalls } from '../../../daemon/host/os/syscalls.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import {
  allocateStore,
  extendFiles,
  type FileGrowth,
} from '../../../daemon/legs/allocate-store.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const SECTORS = 2048;

const syscalls: SystemCalls = {
  ...systemCalls(),
  fallocateAsync: (fd, mode, offset, length, done) => {
    if (mode === FALLOC_FL.KEEP_SIZE) setImmediate(done, ERRNO.EOPNOTSUPP);
    else systemCalls().fallocateAsync(fd, mode, offset, length, done);
  },
};

const STORE = { startSector: SECTORS, endSector: 2 * SECTORS };

it.each([
  ['a snapshot store', SECTORS, (files: FileGrowth[]) => allocateStore(files, STORE, 'test')],
  ['a preallocated leg that grows', 2 * SECTORS, (files: FileGrowth[]) => extendFiles(files, true)],
])('allocates %s', async (_, allocatedSectors, grow) => {
  const path = join(createTempDir(), 'leg');
  const options = { loop: createNodeLoop(), readOnly: false, exclusive: true, syscalls };
  const file = await openFileDevice(path, { ...options, create: { sizeBytes: SECTORS * 512 } });
  await grow([{ file, sectors: 2 * SECTORS }]);
  await file.close();
  expect(statSync(path).blocks).toBeGreaterThanOrEqual(allocatedSectors);
});
