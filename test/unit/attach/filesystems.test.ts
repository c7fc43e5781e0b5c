// Tests how the daemon recognizes a failed filesystem, with a fake /sys and /proc.
// test/system/vm-extra/filesystems.test.ts checks the signs themselves on real kernels.
import { renameSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { FilesystemChecker } from '../../../daemon/attach/filesystems.ts';
import { NbdSysfs } from '../../../daemon/attach/nbd-sysfs.ts';
import { root, writeFakeFile } from './fake-sysfs.ts';

const ATTACHED_AT_MS = 1_000_000;
const ERROR_TIME = 'sys/fs/ext4/nbd0/last_error_time';

let checker: FilesystemChecker;
const findProblem = () => checker.findProblem(0, ATTACHED_AT_MS);

/** Mounts /dev/nbd0 on /mnt. `hostFlag` is the flag of the mount outside the daemon's sandbox. */
function mount(type: string, options: string, hostFlag = 'rw'): void {
  const format = (flag: string) => `30 1 43:0 / /mnt ${flag} - ${type} /dev/nbd0 ${options}\n`;
  writeFakeFile('proc/self/mountinfo', format('rw'));
  writeFakeFile('proc/1/mountinfo', format(hostFlag));
}

beforeEach(() => {
  checker = new FilesystemChecker(new NbdSysfs(root));
  writeFakeFile('sys/block/nbd0/dev', '43:0\n');
  writeFakeFile('sys/dev/block/43:0/uevent', 'MAJOR=43\nDEVNAME=nbd0\n');
  writeFakeFile(ERROR_TIME, '0\n');
  writeFakeFile('mnt/file', '');
  writeFakeFile('proc/1/mountinfo', '');
});

it.each([
  ['ext4', 'rw,shutdown', 'shut-down'],
  ['ext4', 'rw,errors=remount-ro,emergency_ro', 'read-only'],
  ['btrfs', 'ro', 'read-only'],
])('reports %s with the options %s', async (type, options, fault) => {
  mount(type, options);
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-failed', path: '/mnt', fault });
});

it.each(['ext4', 'xfs', 'btrfs'])(
  'accepts %s that the operator has made read-only',
  async (type) => {
    mount(type, 'ro', 'ro');
    expect(await findProblem()).toBeNull();
  },
);

it('accepts a type of filesystem that is always read-only', async () => {
  mount('squashfs', 'ro');
  expect(await findProblem()).toBeNull();
});

it('reports only the ext4 errors since the attach', async () => {
  mount('ext4', 'rw');
  writeFakeFile(ERROR_TIME, '999\n');
  expect(await findProblem()).toBeNull();
  writeFakeFile(ERROR_TIME, '1001\n');
  expect(await findProblem()).toMatchObject({ fault: 'errors' });
});

it.each([
  ['ext4', 'proc/self/mountinfo'],
  ['ext4', ERROR_TIME],
  ['xfs', 'mnt'],
])('does not take %s for healthy if /%s cannot be read', async (type, path) => {
  mount(type, 'rw');
  rmSync(join(root, path), { recursive: true });
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked' });
});

it('reports an acknowledged filesystem again if it fails after its next mount', async () => {
  mount('ext4', 'rw,shutdown');
  await checker.acknowledge(0);
  expect(await findProblem()).toBeNull();
  renameSync(join(root, 'sys/fs/ext4/nbd0'), join(root, 'unmounted'));
  writeFakeFile(ERROR_TIME, '0\n');
  expect(await findProblem()).toMatchObject({ fault: 'shut-down' });
});

it('reports ext4 with errors that only a container still has mounted', async () => {
  writeFakeFile('proc/self/mountinfo', '');
  expect(await findProblem()).toBeNull();
  writeFakeFile(ERROR_TIME, '1001\n');
  expect(await findProblem()).toEqual({ kind: 'filesystem-failed-elsewhere', path: '/dev/nbd0' });
});

it('reports a filesystem that stops after an acknowledgment', async () => {
  mount('ext4', 'rw');
  await checker.acknowledge(0);
  mount('ext4', 'rw,shutdown');
  expect(await findProblem()).toMatchObject({ fault: 'shut-down' });
});

it('advises unmounting only the failed filesystem and those below it', async () => {
  for (const n of [1, 2]) writeFakeFile(`sys/block/nbd0/nbd0p${n}/dev`, `43:${n}\n`);
  writeFakeFile(
    'proc/self/mountinfo',
    '30 1 43:0 / /mnt rw - ext4 /dev/nbd0 rw,shutdown\n' +
      '31 1 43:1 / /mnt2 rw - vfat /dev/nbd0p1 rw\n' +
      '32 30 43:2 / /mnt/sub rw - vfat /dev/nbd0p2 rw\n' +
      '33 30 0:9 / /mnt/tmp rw - tmpfs none rw\n',
  );
  expect(await findProblem()).toMatchObject({
    otherMounts: ['/mnt/tmp'],
    command:
      'umount /mnt/sub && umount /mnt && (e2fsck -p /dev/nbd0 || test $? = 1) && ' +
      'mount /dev/nbd0 /mnt && mount /dev/nbd0p2 /mnt/sub',
  });
});
