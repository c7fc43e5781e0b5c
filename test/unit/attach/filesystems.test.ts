// Tests how the daemon recognizes a failed filesystem, with a fake /sys and /proc.
// test/system/vm-extra/filesystems.test.ts checks the signs themselves on real kernels.
import { mkdirSync, renameSync, rmSync, statSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';

import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { FilesystemChecker } from '../../../daemon/nbd/attach/filesystems.ts';
import { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { root, writeFakeFile } from './fake-sysfs.ts';

const ATTACHED_AT_MS = 1_000_500;

let checker: FilesystemChecker;
/** The fake /dev/nbd0 has the number of the temporary directory's device, because stat(2) is real. */
let device: string;

async function findProblem(sinceMs = ATTACHED_AT_MS) {
  const [problem = null, ...others] = await checker.listProblems(0, sinceMs);
  expect(others).toEqual([]);
  return problem;
}

function setExt4Errors(count: number, lastSeconds: number): void {
  writeFakeFile('sys/fs/ext4/nbd0/errors_count', `${count}\n`);
  writeFakeFile('sys/fs/ext4/nbd0/last_error_time', `${lastSeconds}\n`);
}

/** Mounts /dev/nbd0 on /mnt in the namespace of `pid`. `flag` is that of the mount, and any optional fields. */
function mount(type: string, options: string, pid = 'self', flag = 'rw'): void {
  writeFakeFile(
    `proc/${pid}/mountinfo`,
    `${pid === 'self' ? 30 : pid} 1 ${device} / /mnt ${flag} - ${type} /dev/nbd0 ${options}\n`,
  );
  writeFakeFile(`proc/${pid}/root/mnt/file`, '');
  writeFakeFile(`proc/${pid}/comm`, 'nginx\n');
  if (type === 'xfs') writeFakeFile('sys/fs/xfs/nbd0/stats', '');
  if (type === 'btrfs') writeFakeFile('sys/fs/btrfs/uuid/devices/nbd0', '');
  if (type !== 'ext4') return;
  writeFakeFile('proc/fs/ext4/nbd0/options', options.replaceAll(',', '\n'));
  setExt4Errors(0, 0);
}

const unmountLazily = (): void => writeFakeFile('proc/self/mountinfo', '');

beforeEach(() => {
  checker = new FilesystemChecker(new NbdSysfs(root));
  for (const dir of ['sys', 'proc']) rmSync(join(root, dir), { recursive: true, force: true });
  writeFakeFile('proc/self/mountinfo', '');
  device = formatDeviceNumber(statSync(root, { bigint: true }).dev);
  writeFakeFile('sys/block/nbd0/dev', device);
  writeFakeFile('proc/sys/kernel/osrelease', '6.15.0');
});

describe.each([
  ['ext4', 'rw,shutdown', 'shut-down'],
  ['ext4', 'rw,errors=remount-ro,emergency_ro', 'read-only'],
  ['btrfs', 'ro', 'read-only'],
  ['xfs', 'ro', 'read-only'],
])('%s with the options %s', (type, options, fault) => {
  it('is reported until it is no longer in use', async () => {
    mount(type, options);
    expect(await findProblem()).toMatchObject({
      kind: 'filesystem-failed',
      onHost: { mountPoint: '/mnt' },
      fault,
    });
    unmountLazily();
    expect(await findProblem()).toMatchObject({ fault, holder: null });
    rmSync(join(root, 'sys/fs'), { recursive: true });
    expect(await findProblem()).toBeNull();
  });

  it('is reported with the container that has mounted it', async () => {
    mount(type, options, '412');
    expect(await findProblem()).toMatchObject({
      filesystem: '/dev/nbd0',
      fault,
      holder: 'process 412 (nginx)',
    });
  });

  it('names a container that shares it with the host, but no sandboxed service', async () => {
    mount(type, options);
    mount(type, options, '300', 'rw master:7');
    expect(await findProblem()).toMatchObject({ holder: null });
    mount(type, options, '412');
    expect(await findProblem()).toMatchObject({ holder: 'process 412 (nginx)' });
  });

  it('is reported again after an acknowledgment only if it fails after its next mount', async () => {
    mount(type, options);
    await checker.acknowledge(0);
    expect(await findProblem()).toBeNull();
    renameSync(join(root, 'sys/fs'), join(root, 'sys/unmounted'));
    mount(type, options);
    expect(await findProblem()).toMatchObject({ fault });
  });
});

describe.each(['ext4', 'xfs', 'btrfs'])('%s is accepted', (type) => {
  it('if the operator has made it read-only', async () => {
    mount(type, 'ro', 'self', 'rw master:7');
    mount(type, 'ro', '1', 'ro');
    mount(type, 'ro', '300', 'rw master:7');
    expect(await findProblem()).toBeNull();
  });

  it('if it works in a container', async () => {
    mount(type, 'rw', '412');
    expect(await findProblem()).toBeNull();
  });
});

it('accepts a type of filesystem that is always read-only, but not FAT', async () => {
  mount('squashfs', 'ro');
  expect(await findProblem()).toBeNull();
  mount('vfat', 'ro');
  expect(await findProblem()).toMatchObject({ fault: 'read-only' });
});

it.each(['self', '300'])(
  'reports read-only Btrfs if process %s only reads, but a container writes',
  async (pid) => {
    mount('btrfs', 'ro', pid, 'ro');
    expect(await findProblem()).toBeNull();
    writeFakeFile('proc/412/mountinfo', '40 1 0:9999 / /data rw - btrfs /dev/nbd0 ro\n');
    expect(await findProblem()).toMatchObject({ fault: 'read-only' });
  },
);

it('reports read-only Btrfs if a container writes on the path on which the host only reads', async () => {
  mount('btrfs', 'ro', 'self', 'ro');
  mount('btrfs', 'ro', '412');
  expect(await findProblem()).toMatchObject({ fault: 'read-only' });
});

it('checks a type that sysfs does not list if only a container has mounted it', async () => {
  mount('vfat', 'rw', '412');
  expect(await findProblem()).toBeNull();
  mount('vfat', 'ro', '412');
  expect(await findProblem()).toMatchObject({ fault: 'read-only', holder: 'process 412 (nginx)' });
});

it('does not take a device for unused if the mount table of a process cannot be read', async () => {
  writeFakeFile('proc/411/comm', 'exited');
  expect(await findProblem()).toBeNull();
  mkdirSync(join(root, 'proc/411/mountinfo'));
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked' });
});

it('needs to reach ext4 before Linux 6.15 only after a new message', async () => {
  writeFakeFile('proc/sys/kernel/osrelease', '6.1.0');
  mount('ext4', 'rw');
  writeFakeFile('sys/fs/ext4/nbd0/msg_count', '2');
  expect(await findProblem()).toBeNull();
  unmountLazily();
  expect(await findProblem()).toBeNull();
  writeFakeFile('sys/fs/ext4/nbd0/msg_count', '3');
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked' });
});

it('reports every failed filesystem, and one that spans two partitions only once', async () => {
  for (const n of [1, 2, 3]) writeFakeFile(`sys/block/nbd0/nbd0p${n}/dev`, `43:${n}\n`);
  for (const n of [2, 3]) writeFakeFile(`sys/block/nbd0/nbd0p${n}/holders/dm-0/dev`, '254:0\n');
  writeFakeFile(
    'proc/self/mountinfo',
    '30 1 43:1 / /mnt rw - vfat /dev/nbd0p1 ro\n31 1 254:0 / /srv rw - vfat /dev/dm-0 ro\n',
  );
  expect(await checker.listProblems(0, ATTACHED_AT_MS)).toMatchObject([
    { filesystem: '/dev/nbd0p1' },
    { filesystem: '/dev/dm-0' },
  ]);
});

it('finds Btrfs that was mounted through a link to another of its devices', async () => {
  mount('btrfs', 'ro');
  writeFakeFile('sys/fs/btrfs/uuid/devices/sdb', '');
  writeFakeFile('dev/sdb', '');
  symlinkSync('sdb', join(root, 'dev/link'));
  writeFakeFile('proc/self/mountinfo', '30 1 0:9999 / /mnt rw - btrfs /dev/link ro\n');
  expect(await findProblem()).toMatchObject({
    kind: 'filesystem-failed',
    onHost: { mountPoint: '/mnt' },
  });
});

it('reports only the ext4 errors since the attach, even if the clock is set forward', async () => {
  mount('ext4', 'rw');
  setExt4Errors(1, 999);
  expect(await findProblem()).toBeNull();
  setExt4Errors(2, 1001);
  expect(await findProblem(ATTACHED_AT_MS + 3_600_000)).toMatchObject({ fault: 'errors' });
});

it('reports ext4 errors within the second of the attach or of an acknowledgment', async () => {
  mount('ext4', 'rw');
  setExt4Errors(1, 1000);
  expect(await findProblem()).toMatchObject({ fault: 'errors' });
  await checker.acknowledge(0);
  expect(await findProblem()).toBeNull();
  setExt4Errors(2, 1000);
  expect(await findProblem()).toMatchObject({ fault: 'errors' });
});

it.each([
  ['ext4', 'proc/self/mountinfo'],
  ['ext4', 'sys/fs/ext4/nbd0/errors_count'],
  ['ext4', 'proc/fs/ext4/nbd0/options'],
  ['xfs', 'proc/self/root/mnt'],
])('does not take %s for healthy if /%s cannot be read', async (type, path) => {
  mount(type, 'rw');
  rmSync(join(root, path), { recursive: true });
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked' });
});

it('does not take XFS for healthy if its mount point leads to another filesystem', async () => {
  device = '43:9999';
  mount('xfs', 'rw');
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked' });
});

it('tells an unmount in progress from a filesystem that stays out of reach', async () => {
  let nowMs = 0;
  checker = new FilesystemChecker(new NbdSysfs(root), () => nowMs);
  mount('xfs', 'rw');
  unmountLazily();
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked', isLasting: false });
  nowMs = 5 * 60_000;
  expect(await findProblem()).toMatchObject({ kind: 'filesystem-unchecked', isLasting: true });
});

it('reports a filesystem that stops after its errors were acknowledged', async () => {
  mount('ext4', 'rw');
  setExt4Errors(1, 1001);
  await checker.acknowledge(0);
  writeFakeFile('proc/fs/ext4/nbd0/options', 'rw\nshutdown\n');
  expect(await findProblem()).toMatchObject({ fault: 'shut-down' });
});

it('advises unmounting only the failed filesystem and those below it', async () => {
  mount('ext4', 'rw,shutdown');
  for (const tree of ['sys', 'proc'])
    renameSync(join(root, tree, 'fs/ext4/nbd0'), join(root, tree, 'fs/ext4/nbd0p3'));
  for (const n of [1, 2, 3]) writeFakeFile(`sys/block/nbd0/nbd0p${n}/dev`, `43:${n}\n`);
  writeFakeFile(
    'proc/self/mountinfo',
    '29 1 0:8 / /mnt rw - autofs systemd-1 rw\n' +
      '30 29 43:3 / /mnt rw - ext4 /dev/nbd0p3 rw,shutdown\n' +
      '31 1 43:1 / /mnt2 rw - vfat /dev/nbd0p1 rw\n' +
      '32 30 43:2 / /mnt/sub rw - vfat /dev/nbd0p2 rw\n' +
      '33 30 0:9 / /mnt/tmp rw - tmpfs none rw\n',
  );
  expect(await findProblem()).toMatchObject({
    onHost: {
      otherMounts: ['/mnt/tmp'],
      command:
        'umount /mnt/sub && umount /mnt && (e2fsck -p /dev/nbd0p3 || test $? = 1) && ' +
        'mount /dev/nbd0p3 /mnt && mount /dev/nbd0p2 /mnt/sub',
    },
  });
});
