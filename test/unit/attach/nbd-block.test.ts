// Tests how the daemon reads the state of nbd devices from a fake /sys and /proc, and the helpers
// that prepare a call of nbd-client. A managed attachment was made by the daemon. A manual
// attachment was made by a user who ran nbd-client. The daemon recognizes a manual attachment by
// the PID in sysfs, which matches one of its own NBD clients.
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';

import {
  findManualAttachments,
  formatManualAttachment,
} from '../../../daemon/nbd/attach/manual.ts';
import { NbdSysfs, parseNbdIndex } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { buildConnectArgs, hasCapSysAdmin } from '../../../daemon/nbd/attach/nbd-client.ts';
import { writeFakeFile, root } from './fake-sysfs.ts';
import { findProgram } from '../../../daemon/host/os/programs.ts';

const sysfs = new NbdSysfs(root);

beforeAll(() => {
  for (const index of [0, 1, 10]) writeFakeFile(`sys/block/nbd${index}/dev`, `43:${16 * index}\n`);
  writeFakeFile('sys/block/nbd0/pid', '812\n');
  writeFakeFile('sys/block/nbd0/size', '2048\n');
  writeFakeFile('sys/block/nbd0/nbd0p1/dev', '43:1\n');
  writeFakeFile('sys/block/nbd10/pid', '900\n');
  writeFakeFile('sys/block/nbd11/pid', '1000\n');
  mkdirSync(join(root, 'sys/block/nbd10/holders/dm-3'), { recursive: true });
  mkdirSync(join(root, 'sys/block/sda'), { recursive: true });
  writeFakeFile(
    'proc/self/mountinfo',
    [
      '22 1 254:0 / / rw - ext4 /dev/vda rw',
      '40 22 43:1 / /srv/with\\040blank rw,relatime shared:5 - ext4 /dev/nbd0p1 rw',
      '41 22 0:33 / /srv/btrfs rw shared:6 - btrfs /dev/nbd0 rw',
      '42 22 253:4 / /srv/lv rw - ext4 /dev/mapper/vg-lv rw',
      '43 22 0:34 / /srv/secret rw - btrfs /dev/mapper/secret rw',
    ].join('\n'),
  );
  writeFakeFile('proc/swaps', 'Filename Type Size Used Priority\n/dev/nbd1 partition 1024 0 -2\n');
});

it('lists nbd devices in numeric order, with the PID that connected each one', () => {
  expect(sysfs.listIndexes()).toEqual([0, 1, 10, 11]);
  expect([0, 1, 10].map((index) => sysfs.readPid(index))).toEqual([812, null, 900]);
  expect(sysfs.readSizeBytes(0)).toBe(1048576);
  expect(new NbdSysfs(join(root, 'nothing')).isLoaded).toBe(false);
});

it('finds mounts of a device and its partitions by device number and by name', () => {
  expect(sysfs.listMounts(0).map(({ path }) => path)).toEqual(['/srv/with blank', '/srv/btrfs']);
  expect(sysfs.listMounts(1)).toEqual([]);
});

it('finds the mounts of the volumes that are stacked on a partition', () => {
  const volume = 'sys/block/nbd11/nbd11p1/holders/dm-4';
  writeFakeFile(`${volume}/dev`, '253:4\n');
  writeFakeFile(`${volume}/holders/dm-5/dm/name`, 'secret\n');
  expect(sysfs.listMounts(11)).toEqual([
    { path: '/srv/lv', source: '/dev/mapper/vg-lv' },
    { path: '/srv/secret', source: '/dev/mapper/secret' },
  ]);
});

it('lists the mounts, swap areas and holders that use a device', () => {
  expect(sysfs.listUsers(0)).toEqual(['mounted on /srv/with blank', 'mounted on /srv/btrfs']);
  expect(sysfs.listUsers(1)).toEqual(['swap on /dev/nbd1']);
  expect(sysfs.listUsers(10)).toEqual(['used by dm-3']);
});

it('finds manual attachments to this server, but not managed ones or those of other servers', () => {
  const exports = new Map([
    [812, ['ours']],
    [900, ['data', 'data']],
  ]);
  const server = { listExportsForPid: (pid: number) => exports.get(pid) ?? [] };
  const found = findManualAttachments(sysfs, server, (index) => index === 0);
  expect(found).toEqual([{ index: 10, name: 'data', connections: 2 }]);
  expect(found.map(formatManualAttachment)).toEqual([
    'device data was attached manually as /dev/nbd10. To detach it, run: nbd-client -d /dev/nbd10',
  ]);
});

it.each([
  ['/dev/nbd0', 0],
  ['nbd15', 15],
  ['/dev/nbd0p1', undefined],
  ['/dev/nbd01', undefined],
  ['/dev/nbd', undefined],
  ['/dev/sda', undefined],
  ['data', undefined],
])('parses %s as device index %s', (text, index) => {
  expect(parseNbdIndex(text)).toBe(index);
});

it('reads CAP_SYS_ADMIN from bit 21 of the effective capabilities', () => {
  expect(hasCapSysAdmin('CapEff:\t0000000000200000\n')).toBe(true);
  expect(hasCapSysAdmin('CapPrm:\t0000000000200000\nCapEff:\t00000000ffdfffff\n')).toBe(false);
  expect(hasCapSysAdmin('')).toBe(false);
});

it('passes every attachment parameter to nbd-client', () => {
  const plan = {
    index: 2,
    exportName: 'data',
    socketPath: '/run/s',
    connections: 3,
    readOnly: true,
  };
  expect(buildConnectArgs({ ...plan, timeoutSeconds: 10, blockBytes: 4096 }).join(' ')).toBe(
    '-unix /run/s -name data -connections 3 -timeout 10 -readonly -block-size 4096 /dev/nbd2',
  );
});

it('finds a program in the standard directories when PATH is empty', () => {
  expect(findProgram('sh', '')).toMatch(/bin\/sh$/);
  expect(findProgram('no-such-program-here', '/usr/bin')).toBeUndefined();
});
