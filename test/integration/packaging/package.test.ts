// Tests whether the daemon runs after sequences of package installs, upgrades and removals.
// DpkgSandbox runs the real dpkg in a temporary root with a fake systemctl.
import { existsSync, readFileSync, rmSync, statSync, truncateSync } from 'node:fs';
import { join } from 'node:path';

import { DpkgSandbox } from '../../support/process/dpkg-sandbox.ts';
import { runProgram } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const MONITOR = 'dmiod-monitor.service';
const MONITOR_LINK = `etc/systemd/system/multi-user.target.wants/${MONITOR}`;
const RESTARTED = ['dmiod.service', MONITOR];

const dir = createTempDir();
const [CURRENT, SAVED] = [join(dir, 'current'), join(dir, 'saved')];
const machine = new DpkgSandbox(join(CURRENT, 'root'));

beforeAll(() => {
  machine.install('1');
  runProgram('cp', '-a', CURRENT, SAVED);
});

// Each test starts with version 1 just installed.
beforeEach(() => {
  rmSync(CURRENT, { recursive: true });
  runProgram('cp', '-a', SAVED, CURRENT);
});

it('starts the daemon and the monitor on install, also after a removal or purge', () => {
  expect(machine.isRunning).toBe(true);
  expect(machine.takeStarts()).toContain(MONITOR);
  for (const action of ['--remove', '--purge']) {
    machine.dpkg(action, 'dmiod');
    expect(machine.isRunning).toBe(false);
    machine.install('1');
    expect(machine.isRunning).toBe(true);
    expect(machine.takeStarts()).toContain(MONITOR);
  }
});

it('restarts the daemon on upgrade only if it is running, even after an earlier removal', () => {
  machine.dpkg('--remove', 'dmiod');
  machine.install('2');
  machine.takeStarts();
  machine.install('3');
  expect(machine.takeStarts()).toEqual(RESTARTED);
  machine.systemctl('stop', 'dmiod.service');
  machine.install('4');
  expect(machine.isRunning).toBe(false);
});

it('restarts the daemon and the monitor on upgrade, and no unit that would detach a device', () => {
  const others = ['dmiod-monitor.service', 'dmiod-detach.service', 'dmiod-attach@data.service'];
  machine.systemctl('start', ...others);
  machine.takeStarts();
  machine.install('2');
  expect(machine.takeStarts()).toEqual(RESTARTED);
  expect(machine.systemctlLog).not.toMatch(/(^| )(stop|restart) /m);
});

it('keeps the old daemon running until the new version accepts the configuration', () => {
  machine.write('etc/dmiod/dmiod.toml', '[hooks]');
  machine.takeStarts();
  expect(() => machine.install('2')).toThrow(/cannot finish the upgrade.*dpkg --configure dmiod/);
  expect(machine.takeStarts()).toEqual([]);
  machine.write('etc/dmiod/dmiod.toml', '');
  machine.dpkg('--configure', 'dmiod');
  expect(machine.takeStarts()).toEqual(RESTARTED);
});

it('does not restart the daemon with a rejected configuration when a failed upgrade is rolled back', () => {
  const file = `${machine.root}.tools/1.deb`;
  truncateSync(file, Math.floor(statSync(file).size * 0.75));
  machine.write('etc/dmiod/dmiod.toml', '[hooks]');
  machine.takeStarts();
  expect(() => machine.dpkg('--install', file)).toThrow('unexpected end of file');
  expect(machine.takeStarts()).toEqual([]);
});

it('enables the monitor on an upgrade from 1.0.0-rc.3, but not after the administrator has disabled it', () => {
  const disableMonitor = (): void => {
    machine.systemctl('stop', MONITOR);
    rmSync(machine.path(MONITOR_LINK));
    machine.takeStarts();
  };
  // That release has not created the link, and has not listed it among those of dmiod.service.
  disableMonitor();
  const helperDir = 'var/lib/systemd/deb-systemd-helper-enabled';
  rmSync(machine.path(`${helperDir}/multi-user.target.wants/${MONITOR}`));
  const list = `${helperDir}/dmiod.service.dsh-also`;
  machine.write(list, readFileSync(machine.path(list), 'utf8').replace(/.*monitor.*\n/, ''));
  machine.install('2');
  expect(machine.takeStarts()).toEqual(RESTARTED);
  disableMonitor();
  machine.install('3');
  expect(machine.takeStarts()).toEqual(['dmiod.service']);
});

it('keeps the old monitor running until its destinations have been converted', () => {
  machine.write('etc/dmiod/monitor', 'options=');
  machine.takeStarts();
  expect(() => machine.install('2')).toThrow('alerts would lose a destination');
  expect(machine.takeStarts()).toEqual([]);
  machine.write('etc/dmiod/monitor', '');
  machine.dpkg('--configure', 'dmiod');
  expect(machine.takeStarts()).toEqual(RESTARTED);
});

it('refuses a removal, and detaches nothing, while a device is mounted or has NBD clients', () => {
  const names = ['idle', 'mounted', 'manual', 'vm'];
  const idleGuest = { name: 'idle-vm', connections: 0, expectedClients: 1 };
  const devices = [...names.map((name) => ({ name, connections: 2 })), idleGuest];
  const attached = [
    { name: 'idle', connections: 1, mounts: [], byHand: false },
    { name: 'idle@monday', connections: 1, mounts: [], byHand: false },
    { name: 'mounted', connections: 2, mounts: ['/mnt'], byHand: false },
    { name: 'manual', connections: 2, mounts: [], byHand: true },
  ];
  machine.write('status.json', JSON.stringify({ devices }));
  machine.write('attached.json', JSON.stringify({ attached }));
  expect(() => machine.dpkg('--remove', 'dmiod')).toThrow(
    'NBD clients: mounted, manual, vm, idle-vm.',
  );
  expect(machine.isRunning).toBe(true);
  expect(existsSync(machine.path('dmio.log'))).toBe(false);
});

it("leaves the host's devices and sockets alone when it is purged in a chroot", () => {
  machine.write('in-chroot', '');
  machine.write('run/dmiod/control.sock', '');
  machine.dpkg('--purge', 'dmiod');
  expect(existsSync(machine.path('dmio.log'))).toBe(false);
  expect(existsSync(machine.path('run/dmiod/control.sock'))).toBe(true);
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
