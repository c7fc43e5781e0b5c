// Tests how the daemon finds out that the kernel has failed I/O on an attached device, and the command
// that it then advises.
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { IoErrors } from '../../../daemon/nbd/attach/io-errors.ts';
import { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { parseMounts } from '../../../daemon/host/os/mounts.ts';
import { formatReattachCommand } from '../../../daemon/nbd/attach/recovery.ts';
import { root, writeFakeFile } from './fake-sysfs.ts';

const ATTACHED = {
  index: 0,
  name: 'data',
  connections: 1,
  timeoutSeconds: 10,
  deadSeconds: 300,
  sizeBytes: 4096,
  pid: 812,
};
const path = join(root, 'attached-io.json');
let nowMs = 0;

function setRequestTime(ms: number): void {
  writeFakeFile('sys/block/nbd0/stat', `  1 2 3 4 5 6 7 8 0 10 ${ms} 12 13 14 15 16 17\n`);
}

function startDaemon(): IoErrors {
  const options = { path, sysfs: new NbdSysfs(root), log: SILENT_LOG, nowMs: () => nowMs };
  const ioErrors = new IoErrors({
    ...options,
    formatRecovery: () => 'recover',
    onFailedIo: () => undefined,
  });
  ioErrors.load([ATTACHED]);
  return ioErrors;
}

/** Returns the daemon that starts after an outage, during which requests took `requestSeconds` in total. */
function restartAfter(outageSeconds: number, requestSeconds: number, fromMs = 1000): IoErrors {
  setRequestTime(fromMs);
  startDaemon().recordConnected(ATTACHED);
  nowMs += 1000 * outageSeconds;
  setRequestTime((fromMs + 1000 * requestSeconds) % 2 ** 32);
  const ioErrors = startDaemon();
  ioErrors.checkOutage(ATTACHED);
  return ioErrors;
}

beforeEach(() => {
  rmSync(path, { force: true });
  writeFakeFile('proc/sys/kernel/random/boot_id', 'boot-1\n');
  writeFakeFile('sys/block/nbd0/queue/iostats', '1\n');
});

it.each([
  ['a request has waited for the whole timeout', 310, 300, true],
  ['the outage was shorter than the timeout', 200, 5000, false],
  ['the device was idle during a long outage', 3600, 2, false],
])('decides whether I/O has failed if %s', (_, outageSeconds, requestSeconds, expected) => {
  expect(restartAfter(outageSeconds, requestSeconds).findRecovery('data') !== null).toBe(expected);
});

it('detects a failure although the total in the statistics has wrapped around', () => {
  expect(restartAfter(310, 300, 2 ** 32 - 5).findRecovery('data')).toBe('recover');
});

it('assumes a failure after a long outage if the kernel keeps no statistics', () => {
  writeFakeFile('sys/block/nbd0/queue/iostats', '0\n');
  expect(restartAfter(310, 0).findRecovery('data')).toBe('recover');
});

it('remembers a failure across a reconnect and a restart, but not across a reboot', () => {
  restartAfter(310, 300).recordConnected(ATTACHED);
  expect(startDaemon().findRecovery('data')).toBe('recover');
  writeFakeFile('proc/sys/kernel/random/boot_id', 'boot-2\n');
  expect(startDaemon().findRecovery('data')).toBeNull();
});

it('does not report a forgotten failure again after a restart', () => {
  restartAfter(310, 300).forget('data');
  const ioErrors = startDaemon();
  ioErrors.checkOutage(ATTACHED);
  expect(ioErrors.findRecovery('data')).toBeNull();
});

it('assumes a failure if its file is damaged', () => {
  writeFileSync(path, '{');
  expect(startDaemon().findRecovery('data')).toBe('recover');
});

it('advises the same settings, and the options in /etc/fstab, for the new attachment', () => {
  writeFakeFile(
    'etc/fstab',
    '#x /mnt\n/dev/dmiod/data-part1  /srv/my\\040data/ ext4 noatime 0 2\n',
  );
  const mounts = [
    {
      source: '/dev/nbd0p1',
      mountPoint: '/srv/my data',
      type: 'ext4',
      root: '/',
      isMountReadOnly: false,
    },
    { source: '/dev/nbd0p2', mountPoint: '/mnt', type: 'xfs', root: '/', isMountReadOnly: false },
    {
      source: '/dev/nbd0p2',
      mountPoint: '/bind',
      type: 'xfs',
      root: '/dir',
      isMountReadOnly: true,
    },
    {
      source: '/dev/nbd0p3',
      mountPoint: '/home',
      type: 'btrfs',
      root: '/home',
      isMountReadOnly: false,
    },
  ];
  const fstabPaths = new NbdSysfs(root).listFstabPaths();
  expect(formatReattachCommand({ ...ATTACHED, deadSeconds: 5 }, true, mounts, fstabPaths)).toBe(
    'dmio attach data /dev/nbd0 --read-only --dead-timeout 5 && ' +
      "mount '/srv/my data' && mount /dev/nbd0p2 /mnt && mount -r --bind /mnt/dir /bind && " +
      'mount -o subvol=/home /dev/nbd0p3 /home',
  );
});

it('mounts a rescued filesystem again without its journal', () => {
  const mounts = parseMounts('50 1 43:0 / /mnt ro,relatime - ext4 /dev/nbd0 ro,norecovery');
  expect(formatReattachCommand(ATTACHED, true, mounts, [])).toBe(
    'dmio attach data /dev/nbd0 --read-only && mount -r -o norecovery /dev/nbd0 /mnt',
  );
});

it('advises a check of ext4 before it is mounted for writing again', () => {
  const mounts = [
    { source: '/dev/nbd0', mountPoint: '/mnt', type: 'ext4', root: '/', isMountReadOnly: false },
  ];
  expect(formatReattachCommand(ATTACHED, false, mounts, ['/mnt'])).toBe(
    'dmio attach data /dev/nbd0 && (e2fsck -p /dev/nbd0 || test $? = 1) && mount /mnt',
  );
});

it('remembers the time of the attach across a restart', () => {
  const restarted = restartAfter(3600, 0);
  restarted.recordConnected(ATTACHED);
  expect((Date.now() - restarted.getWatchedSinceMs('data')) / 3_600_000).toBeCloseTo(1, 1);
});
