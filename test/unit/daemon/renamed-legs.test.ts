// Tests disks that disappear under a running mirror and come back under other names. Each test starts
// with the two-leg mirror `m`, which has DATA at sector 0. TestHost runs a real device manager on
// temporary files.
import { copyFileSync } from 'node:fs';

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { readRange, submitOneRequest } from '../../../daemon/legs/sector-io.ts';
import { getBlockDevice, TestHost, runCommand } from '../../support/daemon/device-manager.ts';

const DATA = Buffer.alloc(4096, 7);
const ADD_OPTIONS = { writeMostly: false, force: true, create: false, replaces: null };
const host = new TestHost();
let [a, b] = ['', ''];
let device: Device;

beforeEach(async () => {
  [a, b] = [host.createZeroFile('a'), host.createZeroFile('b')];
  device = await host.create('m', { mirror: [a, b], assumeClean: true });
  expect(await submitOneRequest(getBlockDevice(device), REQ_OP.WRITE, 0, DATA)).toBe(0);
});

/**
 * Simulates replugging a disk: I/O to the open leg fails with EIO, and a copy of the leg appears
 * under a new path. Returns the new path.
 */
function simulateReplug(leg: string): string {
  const name = `${leg}.new`;
  copyFileSync(leg, name);
  const disk = device.currentLegs.devices.get(leg);
  if (disk === undefined) throw new Error(`${leg} is not open`);
  disk.submit = (bio) => {
    bio.error = ERRNO.EIO;
    disk.loop.defer(bio);
  };
  return name;
}

it('re-adds a leg from its new path before the mirror has noticed the failure', async () => {
  const newB = simulateReplug(b);
  expect(await host.manager.status('m')).toMatchObject([{ state: 'in-sync' }]);
  expect(
    await host.manager.devices.getRunning('m').legManager.reAdd(newB, 'operator'),
  ).toMatchObject({
    leg: newB,
  });
  await host.waitForSync('m');
});

it('suggests dmio assemble if all legs were renamed, and assembles from the new paths', async () => {
  const [newA, newB] = [simulateReplug(a), simulateReplug(b)];
  const expectedError = {
    code: 'io',
    message: expect.stringContaining('dmio assemble LEG') as string,
  };
  const legs = host.manager.devices.getRunning('m').legManager;
  for (const leg of [newA, newB]) {
    await expect(legs.reAdd(leg, 'operator')).rejects.toMatchObject(expectedError);
    await expect(legs.add(leg, ADD_OPTIONS)).rejects.toMatchObject(expectedError);
  }
  expect(await submitOneRequest(getBlockDevice(device), REQ_OP.WRITE, 0, DATA)).toBe(ERRNO.EIO);
  const failedStatus = { state: 'failed', cause: { code: 'all-legs-failed', canAssemble: true } };
  expect(await host.manager.status('m')).toMatchObject([failedStatus]);
  const reassembled = await runCommand(host.manager, 'assemble', { legs: [newB, newA] });
  expect(
    await readRange(getBlockDevice(host.manager.devices.getRunning(reassembled.name)), 0, 8),
  ).toEqual(DATA);
  expect(await host.manager.status()).toMatchObject([
    { name: 'm', legs: [{ leg: newA }, { leg: newB }] },
  ]);
  await host.waitForSync('m');
});
