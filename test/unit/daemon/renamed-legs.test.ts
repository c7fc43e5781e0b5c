// Legs go away below a running mirror, and are back under other names.
import { copyFileSync } from 'node:fs';

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { readSectors, submitAlone } from '../../../daemon/legs/sector-io.ts';
import { blocksOf, TestHost } from '../../support/daemon/device-manager.ts';

const DATA = Buffer.alloc(4096, 7);
const ADD = { writeMostly: false, force: true, create: false, replaces: null };
const host = new TestHost();
let [a, b] = ['', ''];
let device: Device;

beforeEach(async () => {
  [a, b] = [host.blank('a'), host.blank('b')];
  device = await host.create('m', { mirror: [a, b], log: 'native', 'assume-clean': true });
  expect(await submitAlone(blocksOf(device), REQ_OP.WRITE, 0, DATA)).toBe(0);
});

/** The disk of a leg is pulled, and is there again under another name. */
function move(leg: string): string {
  const name = `${leg}.new`;
  copyFileSync(leg, name);
  const disk = device.legs.devices.get(leg);
  if (disk === undefined) throw new Error(`${leg} is not open`);
  disk.submit = (bio) => {
    bio.error = ERRNO.EIO;
    disk.loop.defer(bio);
  };
  return name;
}

it('one of them: it is taken in from there, though nobody had missed it yet', async () => {
  const newB = move(b);
  expect(await host.manager.status('m')).toMatchObject([{ state: 'in-sync' }]);
  expect(await host.manager.legsOf('m').readd(newB, 'operator')).toMatchObject({ leg: newB });
  await host.untilInSync('m');
});

it('all of them: every message names the one command that starts the mirror from there', async () => {
  const [newA, newB] = [move(a), move(b)];
  const way = { code: 'io', message: expect.stringContaining('dmio assemble LEG') as string };
  const legs = host.manager.legsOf('m');
  for (const leg of [newA, newB]) {
    await expect(legs.readd(leg, 'operator')).rejects.toMatchObject(way);
    await expect(legs.add(leg, ADD)).rejects.toMatchObject(way);
  }
  expect(await submitAlone(blocksOf(device), REQ_OP.WRITE, 0, DATA)).toBe(ERRNO.EIO);
  const lost = { state: 'failed', cause: { code: 'all-legs-failed', canAssemble: true } };
  expect(await host.manager.status('m')).toMatchObject([lost]);
  const how = { force: false, folder: null, moved: false };
  const again = await host.manager.assemble([newB, newA], null, how);
  expect(await readSectors(blocksOf(again.device), 0, 8)).toEqual(DATA);
  expect(await host.manager.status()).toMatchObject([
    { name: 'm', legs: [{ leg: newA }, { leg: newB }] },
  ]);
  await host.untilInSync('m');
});
