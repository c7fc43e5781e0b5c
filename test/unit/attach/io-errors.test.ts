// Tests how the daemon finds out that the kernel has failed I/O on an attached device, and the command
// that it then advises.
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { IoErrors } from '../../../daemon/nbd/attach/io-errors.ts';
import { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { formatAttachCommand } from '../../../daemon/nbd/attach/request.ts';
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
let sysfs: NbdSysfs;

function setRequestTime(ms: number): void {
  writeFakeFile('sys/block/nbd0/stat', `  1 2 3 4 5 6 7 8 0 10 ${ms} 12 13 14 15 16 17\n`);
}

function startDaemon(): IoErrors {
  const options = { path, sysfs, log: SILENT_LOG, nowMs: () => nowMs };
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
  sysfs = new NbdSysfs(root);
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

it('assumes a failure after a long outage if the kernel keeps no statistics', async () => {
  writeFakeFile('sys/block/nbd0/queue/iostats', '0\n');
  await sysfs.refreshIoStatsSetting(0);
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

it('advises the same settings for the new attachment', () => {
  expect(formatAttachCommand({ ...ATTACHED, deadSeconds: 5 }, true)).toBe(
    'dmio attach data /dev/nbd0 --read-only --dead-timeout 5',
  );
});

it('reads a failure that 1.0.0-rc.2 has recorded', () => {
  const sample = { connectedAtMs: 0, firstAtMs: 0, requestTimeMs: null };
  const devices = [{ name: 'data', pid: ATTACHED.pid, ...sample, recovery: 'earlier' }];
  writeFileSync(path, JSON.stringify({ format: 1, bootId: 'boot-1', devices }));
  expect(startDaemon().findRecovery('data')).toBe('earlier');
});
