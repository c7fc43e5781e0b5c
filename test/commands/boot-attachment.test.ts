// Tests the commands on a mirror that the host attaches at boot, and that has been lost or removed.
import { mkdirSync, readdirSync, rmSync, writeFileSync } from 'node:fs';

import {
  dmio,
  expectPattern,
  expectRefused,
  ok,
  start,
  startMirror,
  stop,
  write,
} from '../support/daemon/in-process.ts';

beforeEach(async () => {
  await startMirror();
  mkdirSync('enabled-units');
  writeFileSync('enabled-units/dmiod-attach@data.service', '');
});

it('says after a removal how to stop attaching the mirror', async () => {
  expect(await ok('remove data')).toContain('run: dmio detach data --persistent\n');
  await expectRefused(4, /does not exist.*run: dmio status$/m, 'status data');
});

it('restores a backup under the name of a mirror whose disks are lost', async () => {
  await write(1, 0, 1);
  await ok('backup data backups');
  await stop();
  for (const leg of ['a.img', 'b.img']) rmSync(leg);
  await start();
  expect(await dmio('snapshot ls')).toMatchObject({
    stdout: '',
    stderr: expect.stringContaining('cannot list the snapshots of data') as unknown,
  });

  await ok('remove data');
  const image = readdirSync('backups').find((file) => file.endsWith('.img'));
  await ok(`restore backups/${image} data --mirror c.img d.img`);
  await expectPattern(1, 0, 1);
});
