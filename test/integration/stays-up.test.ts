// Tests what keeps the daemon available to its attached devices.
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { DAEMON_ARGS, isReady, startWithWrapper } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();
const UNIT_DIR = join(import.meta.dirname, '../../../systemd');

it('has units that start without writing to the system disk, and that always restart the daemon', () => {
  const read = (unit: string): string => readFileSync(join(UNIT_DIR, unit), 'utf8');
  const needsDisk = /^((State|Configuration|Cache|Logs)Directory|PrivateDevices)=/m;
  const units = readdirSync(UNIT_DIR).filter((file) => file.endsWith('.service'));
  expect(units.filter((unit) => needsDisk.test(read(unit)))).toEqual([]);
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
  writeFileSync(sandbox.path('dmiod.toml'), '');
  expect(await runOnce()).not.toContain('Debugger');

  writeFileSync(sandbox.path('dmiod.toml'), 'nonsense');
  for (let i = 0; i < 2; i += 1) expect(await launch().exited).not.toBe(0);

  const attached = { format: 1, bootId: '', attached: [] };
  writeFileSync(sandbox.path('run/attached.json'), JSON.stringify(attached));
  expect(await launch().exited).not.toBe(0);
  expect(await runOnce()).toContain('uses its previous configuration');
});
