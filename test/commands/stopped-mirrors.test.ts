// Tests the search with which `dmio status` finds the mirrors on the disks of a host without devices.
import { copyFileSync, statSync } from 'node:fs';

import { glanceAtDisks } from '../../cli/local/tools/scan.ts';
import { legStates, ok, path, startMirror, waitForSync } from '../support/daemon/in-process.ts';
import { runOrThrow } from '../support/process/run.ts';

it('names only the current legs, which can be assembled', async () => {
  await startMirror();
  copyFileSync('a.img', 'clone.img');
  copyFileSync('b.img', 'replaced.img');
  await ok('leg remove data b.img');
  await ok('leg add data c.img --create');
  await waitForSync();
  await ok('remove data');
  const disks = ['clone', 'replaced', 'a', 'b', 'c'].map((name) => ({
    path: path(`${name}.img`),
    sectors: statSync(`${name}.img`).size / 512,
  }));
  const { mirrors } = await glanceAtDisks(disks, 60_000);
  expect(mirrors).toMatchObject([{ name: 'data', unsearched: [] }]);
  await ok('assemble', ...(mirrors[0]?.currentLegs ?? []));
  expect(await legStates()).toEqual(['a.img in-sync', 'c.img in-sync']);
});

it('gives up on a disk that does not respond', async () => {
  await runOrThrow('mkfifo', [path('hung')]);
  const found = await glanceAtDisks([{ path: path('hung'), sectors: 2048 }], 50);
  expect(found).toEqual({ mirrors: [], silent: [path('hung')] });
});
