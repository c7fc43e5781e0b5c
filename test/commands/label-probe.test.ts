// Tests udev's probe on labeled disks. test/system/vm/label.test.ts adds bad sectors.
import { statSync, truncateSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import {
  MIB,
  createSparseFile,
  ok,
  overwrite,
  path,
  start,
  stop,
} from '../support/daemon/in-process.ts';
import { runProgram } from '../support/process/run.ts';
import { ROOT } from '../support/root.ts';

needs('loop devices');

function isLeg(): boolean {
  const args = [path('disk'), String(statSync(path('disk')).size / 512)];
  return runProgram(join(ROOT, 'systemd/udev/dmiod-probe'), ...args).includes('DMIOD_LEG_UUID=');
}

beforeEach(async () => {
  createSparseFile('disk', 8 * MIB);
  const disk = runProgram('losetup', '--find', '--show', path('disk'));
  try {
    await start();
    await ok(`create data --mirror ${disk} --snapshot-space 0`);
  } finally {
    await stop();
    runProgram('losetup', '--detach', disk);
  }
  expect(isLeg()).toBe(true);
});

it.each([4096, MIB / 2])('finds an enlarged disk whose record at byte %d is invalid', (offset) => {
  truncateSync(path('disk'), 2 ** 36 + 512);
  overwrite('disk', offset, 'damaged'.repeat(10));
  expect(isLeg()).toBe(true);
});

it.each([
  ['wipefs', () => runProgram('wipefs', '--all', '--force', path('disk'))],
  ['a program that keeps the MBR and the records', () => overwrite('disk', 8192, 'bitm')],
  ['the loss of both records', () => [4096, MIB / 2].map((at) => overwrite('disk', at, 'damaged'))],
])('takes a disk for an ordinary one after %s', (_, reuse) => {
  reuse();
  expect(isLeg()).toBe(false);
});
