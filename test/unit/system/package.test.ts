// Tests whether the daemon runs after sequences of package installs, upgrades and removals.
// DpkgSandbox runs the real dpkg in a temporary root with a fake systemctl.
import { existsSync } from 'node:fs';
import { join } from 'node:path';

import { DpkgSandbox } from '../../support/process/dpkg-sandbox.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();
let count = 0;
let machine: DpkgSandbox;

beforeEach(() => {
  machine = new DpkgSandbox(join(dir, String((count += 1))));
  machine.install('1');
});

it('starts the daemon on install, also after a removal or purge', () => {
  expect(machine.isRunning).toBe(true);
  for (const action of ['--remove', '--purge']) {
    machine.dpkg(action, 'dmiod');
    expect(machine.isRunning).toBe(false);
    machine.install('1');
    expect(machine.isRunning).toBe(true);
  }
});

it('restarts the daemon on upgrade only if it is running, even after an earlier removal', () => {
  machine.dpkg('--remove', 'dmiod');
  machine.install('2');
  machine.takeStarts();
  machine.install('3');
  expect(machine.takeStarts()).toEqual(['dmiod.service']);
  machine.systemctl('stop', 'dmiod.service');
  machine.install('4');
  expect(machine.isRunning).toBe(false);
});

it('restarts the daemon and the monitor on upgrade, and no unit that would detach a device', () => {
  const others = ['dmiod-monitor.service', 'dmiod-detach.service', 'dmiod-attach@data.service'];
  machine.systemctl('start', ...others);
  machine.takeStarts();
  machine.install('2');
  expect(machine.takeStarts()).toEqual(['dmiod.service', 'dmiod-monitor.service']);
  expect(machine.systemctlLog).not.toMatch(/(^| )(stop|restart) /m);
});

it('keeps the old daemon running until the new version accepts the configuration', () => {
  machine.write('etc/dmiod/dmiod.toml', '[hooks]');
  machine.takeStarts();
  expect(() => machine.install('2')).toThrow(/cannot finish the upgrade.*dpkg --configure dmiod/);
  expect(machine.takeStarts()).toEqual([]);
  machine.write('etc/dmiod/dmiod.toml', '');
  machine.dpkg('--configure', 'dmiod');
  expect(machine.takeStarts()).toEqual(['dmiod.service']);
});

it('keeps the service disabled across a removal and reinstall', () => {
  machine.disable();
  machine.dpkg('--remove', 'dmiod');
  machine.install('2');
  expect(machine.isRunning).toBe(false);
});

it('warns that an installation in /usr/local takes precedence, and leaves it alone', () => {
  const unit = 'etc/systemd/system/dmiod.service';
  machine.write(unit, '[Service]\nExecStart=/usr/local/bin/dmiod\n');
  machine.write('var/lib/dmiod/devices/data.json', '{}');
  const before = machine.systemctlLog;
  const warning =
    /^dmiod: the installation in \/usr\/local overrides this package .*: npm run uninstall:system\n$/;
  expect(machine.install('2').stderr).toMatch(warning);
  machine.dpkg('--remove', 'dmiod');
  expect(machine.install('2').stderr).toMatch(warning);
  machine.dpkg('--purge', 'dmiod');
  expect(machine.isRunning).toBe(true);
  expect(machine.systemctlLog.slice(before.length)).not.toMatch(/start|stop/);
  expect(existsSync(machine.path('var/lib/dmiod/devices/data.json'))).toBe(true);
});
