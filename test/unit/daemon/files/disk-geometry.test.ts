// Tests what openFileDevice finds out about the disk that holds a leg. The disks are loop devices.
import { mkdirSync, statSync, writeFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { openFileDevice } from '../../../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../../../daemon/host/os/timing.ts';
import { needs } from '../../../support/capabilities.ts';
import { runProgram } from '../../../support/process/run.ts';
import { createTempDir } from '../../../support/util/temp-dir.ts';

needs('loop devices', 'mounts');

const WRITE = { loop: createNodeLoop(), readOnly: false, exclusive: true };
const dir = createTempDir();
let disk = '';

beforeAll(() => {
  runProgram('truncate', '--size', '32M', join(dir, 'disk'));
  disk = runProgram('losetup', '--find', '--show', '--sector-size', '4096', join(dir, 'disk'));
});

afterAll(() => runProgram('losetup', '--detach', disk));

describe('cache=none in a filesystem on a 4Kn disk', () => {
  const mount = join(dir, 'mount');

  beforeAll(() => {
    mkdirSync(mount);
    runProgram('mkfs.ext4', '-q', disk);
    runProgram('mount', disk, mount);
  });

  afterAll(() => runProgram('umount', mount));

  it.each([
    ['a new file', ':'],
    ['a sparse file', 'truncate --size 1M "$0"'],
    ['a preallocated file', 'fallocate --length 1M "$0"'],
    ['a file that starts with a hole', 'dd if=/dev/urandom of="$0" bs=64k seek=15 count=1'],
  ])('gets blocks of 4096 bytes for %s', async (name, script) => {
    runProgram('sh', '-c', script, join(mount, name));
    const options = { ...WRITE, cache: 'none', create: { sizeBytes: 2 ** 20 } } as const;
    const device = await openFileDevice(join(mount, name), options);
    await device.close();
    expect(device.limits.logicalBlockSize).toBe(4096);
  });
});

it('keeps the modification time of a file whose alignment needs a write', async () => {
  const path = join(dir, 'sparse');
  runProgram('sh', '-c', 'truncate --size 1M $0 && touch --date @1000 $0', path);
  await (await openFileDevice(path, { ...WRITE, cache: 'none' })).close();
  expect(statSync(path).mtimeMs).toBe(1_000_000);
});

it('refuses a zoned disk by name', async () => {
  const attribute = `/sys/block/${basename(disk)}/queue/zoned`;
  writeFileSync(join(dir, 'zoned'), 'host-managed\n');
  runProgram('mount', '--bind', join(dir, 'zoned'), attribute);
  try {
    await expect(openFileDevice(disk, WRITE)).rejects.toThrow(`${disk} is a zoned disk`);
  } finally {
    runProgram('umount', attribute);
  }
});
