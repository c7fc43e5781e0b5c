// Tests the search for disks with the UUID of a mirror's content, on a fake udev database.
import { mkdirSync, rmSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';

import type { DeviceState } from '../../../core/control/status.ts';
import { findContentCopies } from '../../../cli/local/tools/content-copies.ts';
import { root, writeFakeFile } from './fake-sysfs.ts';

let minor = 0;
beforeEach(() => rmSync(join(root, 'run'), { recursive: true, force: true }));

/** Adds a disk such as `sda`, or a partition such as `sda/sda1`, with the given udev properties. */
function addDevice(dir: string, ...properties: readonly string[]): void {
  minor += 1;
  writeFakeFile(`sys/block/${dir}/uevent`, `DEVNAME=${dir.split('/').at(-1)}\n`);
  if (dir.includes('/')) writeFakeFile(`sys/block/${dir}/partition`, '1\n');
  mkdirSync(join(root, 'sys/dev/block'), { recursive: true });
  symlinkSync(join(root, 'sys/block', dir), join(root, `sys/dev/block/8:${minor}`));
  writeFakeFile(`run/udev/data/b8:${minor}`, properties.map((line) => `E:${line}\n`).join(''));
}

function listRemedies(state: DeviceState, attached: readonly string[]): Record<string, string> {
  const mirror = { name: 'data', state, attached, legs: [{ leg: '/dev/leg' }] };
  const copies = findContentCopies([mirror], root);
  return Object.fromEntries(copies.map(({ path, remedy }) => [path, remedy]));
}

it('reports clones and removed legs, but no leg, snapshot or other member of a Btrfs filesystem', () => {
  addDevice('nbd100', 'DMIOD_NAME=data', 'ID_FS_UUID=one');
  addDevice('nbd101', 'DMIOD_NAME=data@mon', 'DMIOD_SNAPSHOT=1', 'ID_FS_UUID=one');
  addDevice('leg', 'ID_FS_UUID=one');
  addDevice('clone', 'ID_FS_UUID=one');
  addDevice('member', 'ID_FS_UUID=one', 'ID_FS_UUID_SUB=two');
  addDevice('removed', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one', 'ID_FS_UUID=mirror');
  expect(listRemedies('in-sync', ['/dev/nbd100'])).toEqual({
    '/dev/clone': 'Disconnect it. To erase it instead, run: wipefs -a /dev/clone',
    '/dev/removed':
      'To erase the copy, run: wipefs -a /dev/removed && dmio zero-superblock /dev/removed',
  });
});

it('reports a partitioned clone once, and a copy of a single partition too', () => {
  for (const disk of ['nbd100', 'clone']) {
    addDevice(disk, 'ID_PART_TABLE_UUID=table');
    addDevice(`${disk}/${disk}p1`, 'ID_PART_TABLE_UUID=table', 'ID_FS_UUID=one');
  }
  addDevice('other', 'ID_PART_TABLE_UUID=another');
  addDevice('other/other1', 'ID_FS_UUID=one');
  const paths = Object.keys(listRemedies('in-sync', ['/dev/nbd100']));
  expect(paths.sort()).toEqual(['/dev/clone', '/dev/other1']);
});

it('never suggests erasing a disk while the mirror is not in sync', () => {
  addDevice('leg', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one');
  addDevice('renamed', 'DMIOD_LEG_UUID=y', 'DMIOD_CONTENT_ID=one');
  addDevice('clone', 'ID_FS_UUID=one');
  expect(listRemedies('degraded', [])).toEqual({
    '/dev/clone': 'Disconnect it, but do not erase it until data is in sync',
  });
});

it('never suggests erasing a disk that may be a second path to a leg', () => {
  addDevice('leg', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one');
  addDevice('alias', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one');
  expect(listRemedies('in-sync', [])).toEqual({
    '/dev/alias': 'Disconnect it. Do not erase it while both are connected',
  });
});

it('never suggests erasing a loop device, which may show the data of a labeled disk', () => {
  addDevice('nbd100', 'DMIOD_NAME=data', 'ID_FS_UUID=one');
  addDevice('leg', 'DMIOD_LEG_UUID=x', 'ID_FS_UUID=mirror');
  addDevice('other', 'DMIOD_LEG_UUID=y', 'ID_FS_UUID=mirror');
  addDevice('loop3', 'ID_FS_UUID=one');
  expect(listRemedies('in-sync', ['/dev/nbd100'])).toEqual({
    '/dev/loop3': 'To disconnect it, run: losetup -d /dev/loop3',
  });
  expect(listRemedies('in-sync', [])).toEqual({});
});

// A kernel with CONFIG_ACORN_PARTITION_POWERTEC takes one in 256 XFS superblocks for a partition table,
// because that format has only an 8-bit checksum. Some of its partitions then cover the whole disk.
it('ignores the partitions on a path of a multipath device', () => {
  addDevice('leg', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one');
  addDevice('path', 'DM_MULTIPATH_DEVICE_PATH=1');
  addDevice('path/path1', 'DMIOD_LEG_UUID=x', 'DMIOD_CONTENT_ID=one');
  expect(listRemedies('in-sync', [])).toEqual({});
});
