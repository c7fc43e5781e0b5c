// Tests whether the daemon runs after sequences of package installs, upgrades and removals.
// DpkgSandbox runs the real dpkg in a temporary root with a fake systemctl.
import { existsSync, statSync, symlinkSync, truncateSync } from 'node:fs';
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

it('does not restart the daemon with a rejected configuration when a failed upgrade is rolled back', () => {
  const file = `${machine.root}.tools/1.deb`;
  truncateSync(file, Math.floor(statSync(file).size * 0.75));
  machine.write('etc/dmiod/dmiod.toml', '[hooks]');
  machine.takeStarts();
  expect(() => machine.dpkg('--install', file)).toThrow('unexpected end of file');
  expect(machine.takeStarts()).toEqual([]);
});

it('starts the enabled monitor again on a reinstall', () => {
  const link = 'etc/systemd/system/multi-user.target.wants/dmiod-monitor.service';
  symlinkSync('/usr/lib/systemd/system/dmiod-monitor.service', machine.path(link));
  expect(machine.takeStarts()).not.toContain('dmiod-monitor.service');
  machine.dpkg('--remove', 'dmiod');
  machine.install('1');
  expect(machine.takeStarts()).toContain('dmiod-monitor.service');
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
