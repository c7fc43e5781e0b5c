// Tests what keeps the daemon available to its attached devices, and the monitor able to send alerts.
import { chmodSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import {
  DAEMON_ARGS,
  isReady,
  startDaemon,
  startProgram,
  startWithWrapper,
} from '../support/process/programs.ts';
import { runProgram } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DMIO } from '../support/process/test-process.ts';

const sandbox = new Sandbox();
const UNIT_DIR = join(import.meta.dirname, '../../../systemd');

it('has units that start without writing to the system disk, and that always restart the daemon', () => {
  const read = (unit: string): string => readFileSync(join(UNIT_DIR, unit), 'utf8');
  const needsDisk = /^((State|Configuration|Cache|Logs)Directory|PrivateDevices)=/m;
  const units = readdirSync(UNIT_DIR).filter((file) => file.endsWith('.service'));
  expect(units.filter((unit) => needsDisk.test(read(unit)))).toEqual([]);
  // With these settings, systemd calls mkdir(2) on the root filesystem, which may be frozen.
  expect(read('dmiod.service')).not.toMatch(
    /^(Protect(KernelTunables|ControlGroups)|PrivateTmp)=/m,
  );
  expect(read('dmiod.service')).toMatch(/^Restart=always$/m);
});

it('returns with its previous configuration after a failed start, if a device is attached', async () => {
  mkdirSync(sandbox.path('run'));
  const environment = ['env', `RUNTIME_DIRECTORY=${sandbox.path('run')}`];
  const launch = () =>
    startWithWrapper(environment, sandbox.dir, ...DAEMON_ARGS, '--config', 'dmiod.toml');
  const runOnce = async (): Promise<string> => {
    const daemon = launch();
    await daemon.waitUntil(() => isReady(daemon));
    daemon.signal('SIGUSR1');
    expect(await daemon.stop()).toBe(0);
    return daemon.stderr;
  };
  const config = '[tls]\nmode = "selective"\npsk-file = "keys"\n';
  writeFileSync(sandbox.path('keys'), `guest:${'17'.repeat(32)}\n`, { mode: 0o600 });
  writeFileSync(sandbox.path('dmiod.toml'), config);
  expect(await runOnce()).not.toContain('Debugger');

  writeFileSync(sandbox.path('dmiod.toml'), 'nonsense');
  for (let i = 0; i < 2; i += 1) expect(await launch().exited).not.toBe(0);

  const attached = { format: 1, bootId: '', attached: [] };
  writeFileSync(sandbox.path('run/attached.json'), JSON.stringify(attached));
  expect(await launch().exited).not.toBe(0);
  expect(await runOnce()).toContain('uses its previous configuration');

  writeFileSync(sandbox.path('dmiod.toml'), config);
  const keys = sandbox.path('keys');
  for (const spoil of [() => chmodSync(keys, 0o644), () => writeFileSync(keys, '')]) {
    spoil();
    expect(await launch().exited).not.toBe(0);
    expect(await runOnce()).toContain('uses its previous configuration');
  }
});

describe('the monitor', () => {
  const MONITOR_ARGS = [DMIO, '--control', 'control.sock', 'monitor'];

  it('does not open the debugger of Node.js after SIGUSR1', async () => {
    const monitor = startProgram(sandbox.dir, ...MONITOR_ARGS);
    await monitor.waitUntil(() => monitor.stderr.includes('Waiting for the daemon'));
    monitor.signal('SIGUSR1');
    // The alert shows that the monitor has handled the signal.
    await startDaemon(sandbox.dir);
    sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
    sandbox.ok('leg', 'fail', 'data', 'b.img');
    await monitor.waitUntil(() => monitor.stdout.includes('DEGRADED'));
    expect(monitor.stderr).not.toMatch(/inspector|debugger/i);
  });

  describe('in a mount namespace of its own', () => {
    needs('mounts');

    it('exits when a filesystem that was read-only at its start becomes writable outside', async () => {
      const dir = mountSmallTmpfs(sandbox.dir, 1);
      runProgram('mount', '-o', 'remount,ro', dir);
      await startDaemon(sandbox.dir);
      const args = [...MONITOR_ARGS, '--state-file', join(dir, 'devices')];
      const monitor = startWithWrapper(['unshare', '--mount'], sandbox.dir, ...args);
      await monitor.waitUntil(() => monitor.stderr.includes('cannot write the state file'));
      runProgram('mount', '-o', 'remount,rw', dir);
      expect(await monitor.exited).toBe(1);
      expect(monitor.stderr).toContain('has become writable');
    });
  });
});
