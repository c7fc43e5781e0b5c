// Tests how MAJOR:MINOR device numbers in a table are resolved to paths through sysfs.

import { mkdirSync, writeFileSync } from 'node:fs';

import { Sandbox } from '../../support/process/sandbox.ts';
import { resolveDeviceNumber } from '../../../daemon/os/device-number.ts';
import { withAbsolutePaths, parseDeviceSpec } from '../../../daemon/table/parse.ts';

const sandbox = new Sandbox();

/** Creates a fake /sys/dev/block with a disk and a device-mapper device, and returns its path. */
function createFakeSysfs(): string {
  const sys = sandbox.path('block');
  mkdirSync(`${sys}/98:16`, { recursive: true });
  writeFileSync(`${sys}/98:16/uevent`, 'MAJOR=98\nMINOR=16\nDEVNAME=ubdb\nDEVTYPE=disk\n');
  mkdirSync(`${sys}/254:0/dm`, { recursive: true });
  writeFileSync(`${sys}/254:0/uevent`, 'MAJOR=254\nMINOR=0\nDEVNAME=dm-0\nDEVTYPE=disk\n');
  writeFileSync(`${sys}/254:0/dm/name`, 'vg-leg\n');
  return sys;
}

it('resolves a device number, as printed by dmsetup, to a path', () => {
  const sys = createFakeSysfs();
  expect(resolveDeviceNumber('98:16', sys)).toBe('/dev/ubdb');
  // Device-mapper numbers and dm-N names change at each boot, so the mapper name is used.
  expect(resolveDeviceNumber('254:0', sys)).toBe('/dev/mapper/vg-leg');
  for (const word of ['/dev/sda', 'a:1', '8:', '8', './98:16', '98:16:0']) {
    expect(resolveDeviceNumber(word, sys)).toBeUndefined();
  }
});

it('explains why it refuses a number that no device has', () => {
  const line = '0 2048 mirror core 1 1024 2 4095:1 0 /srv/b.img 0';
  expect(() => withAbsolutePaths(parseDeviceSpec(line), '/srv')).toThrow(
    'no block device has the number 4095:1. For a file with this name, use ./4095:1',
  );
  expect(withAbsolutePaths(parseDeviceSpec(line.replace('4095:1', './4095:1')), '/srv')).toEqual(
    parseDeviceSpec('0 2048 mirror core 1 1024 2 /srv/4095:1 0 /srv/b.img 0'),
  );
});
