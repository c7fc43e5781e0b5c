// Tests the readers of sysfs with the layouts of NVMe and mmc, as drivers/nvme/host and drivers/mmc/core/block.c
// create them.
import { closeSync, mkdirSync, openSync, statSync, symlinkSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { nameDrives } from '../../../cli/local/tools/disks.ts';
import { listBlockDevices } from '../../../cli/local/tools/scan.ts';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { DiskWriteCounter } from '../../../daemon/host/files/disk-write-counter.ts';
import { listDiskUsers } from '../../../daemon/host/os/disk-users.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const root = createTempDir();

function write(path: string, text: string): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), `${text}\n`);
}

function link(path: string, target: string): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  symlinkSync(join(root, target), join(root, path));
}

function addDisk(dir: string, { isHidden = false, writes = 0 } = {}): void {
  write(`${dir}/size`, '2048');
  write(`${dir}/hidden`, isHidden ? '1' : '0');
  write(`${dir}/stat`, `0 0 0 0 ${writes} 0 0 0 0 0 0 0 0 0 0 0 0`);
  mkdirSync(join(root, dir, 'holders'));
  link(`${dir}/device`, dirname(dir));
  link(`class/${dir.split('/').at(-1)}`, dir);
}

beforeAll(() => {
  // A drive without multipath.
  write('nvme0/transport', 'pcie');
  for (const name of ['nvme0n1', 'nvme0n2']) addDisk(`nvme0/${name}`);
  // A drive with multipath, and a storage array.
  for (const [subsystem, controller, transport] of [
    [1, 2, 'pcie'],
    [3, 3, 'tcp'],
  ] as const) {
    write(`nvme${controller}/transport`, transport);
    link(`subsys${subsystem}/nvme${controller}`, `nvme${controller}`);
    for (const n of [1, 2]) {
      addDisk(`subsys${subsystem}/nvme${subsystem}n${n}`);
      const path = `nvme${controller}/nvme${subsystem}c${controller}n${n}`;
      addDisk(path, { isHidden: true, writes: 10 * n });
    }
  }
  write('subsys1/nvme1n2/nvme1n2p1/partition', '1');
  write('subsys1/nvme1n2/nvme1n2p1/stat', '0 0 0 0 0');
  // The hardware partitions of an eMMC are disks below the main one.
  addDisk('mmc/mmcblk0');
  addDisk('mmc/mmcblk0/mmcblk0gp0');
});

it.each([
  ['nvme0/nvme0n1', '/dev/nvme0'],
  ['nvme0/nvme0n2', '/dev/nvme0'],
  ['subsys1/nvme1n1', '/dev/nvme2'],
  ['subsys1/nvme1n2/nvme1n2p1', '/dev/nvme2'],
  ['subsys3/nvme3n2', '/dev/nvme3n2'],
  ['mmc/mmcblk0/mmcblk0gp0', '/dev/mmcblk0'],
])('finds that %s fails together with %s', (dir, drive) => {
  expect(nameDrives(join(root, dir))).toEqual([drive]);
});

it('does not search the hidden paths of NVMe for legs, because they have no device nodes', () => {
  const found = listBlockDevices([], join(root, 'class'));
  expect(found.filter((path) => path.startsWith('/dev/nvme1'))).toEqual([
    '/dev/nvme1n1',
    '/dev/nvme1n2',
  ]);
});

it.each(['subsys1/nvme1n2', 'subsys1/nvme1n2/nvme1n2p1'])(
  'sees the writes to %s although only its path counts them, as in Linux 6.1',
  (dir) => {
    const numbers = createTempDir();
    const { dev } = statSync('/dev/null', { bigint: true });
    symlinkSync(join(root, dir), join(numbers, formatDeviceNumber(dev)));
    const fd = openSync('/dev/null', 'r');
    expect(new DiskWriteCounter(fd, numbers).count()).toBe(20);
    closeSync(fd);
  },
);

it('does not take the user of a hardware partition for a user of the main disk of an eMMC', () => {
  write('proc/swaps', 'Filename\n/dev/mmcblk0gp0 partition');
  expect(listDiskUsers(join(root, 'mmc/mmcblk0/mmcblk0gp0'), root)).toHaveLength(1);
  expect(listDiskUsers(join(root, 'mmc/mmcblk0'), root)).toEqual([]);
});
