// Tests a local leg that needs longer than the leg timeout to report a bad sector in its first 2 MiB, as a
// desktop disk does. The daemon reads that range before it trusts the leg.
import { execFileSync } from 'node:child_process';

import { needs } from '../support/capabilities.ts';
import {
  createSparseFile,
  expectIo,
  kill,
  MIB,
  ok,
  path,
  start,
  status,
  waitForSync,
} from '../support/daemon/in-process.ts';
import { serveWithBadSector } from '../support/process/bad-sector.ts';
import { mountExport } from '../support/process/faulty-leg.ts';
import { pollUntil } from '../support/util/poll.ts';

needs('FUSE');

const CONFIG = 'engine = "auto"\nre-add-delay = 0.1';
const RETRY_SECONDS = 4;

/** Creates a mirror, and restarts the daemon as after a crash, with a bad sector on the first leg. */
async function restartWithBadSector(...otherLegs: string[]): ReturnType<typeof serveWithBadSector> {
  createSparseFile('a.img', 5 * MIB);
  const disk = await serveWithBadSector(path('a.img'), 16, RETRY_SECONDS);
  const leg = await mountExport(path('a.img.sock'), path('fuse'));
  await start(CONFIG);
  await ok('create data --size 4M --leg-timeout 3 --cache none --mirror', leg, ...otherLegs);
  await expectIo('data', 'write -P 7 0 16k', 'write -P 7 3M 4k');
  await ok('suspend data');
  await kill();
  disk.damage();
  await start(CONFIG);
  return disk;
}

it('starts without the leg, and then re-adds and repairs it', async () => {
  const disk = await restartWithBadSector('b.img');
  await pollUntil(() => !disk.isDamaged(), { intervalMs: 50 });
  await waitForSync();
  execFileSync('cmp', ['-n', '4M', path('a.img'), path('b.img')]);
  expect(await ok('events data')).not.toContain('modified');
});

it('waits for the only leg', async () => {
  await restartWithBadSector();
  expect((await status()).legs).toMatchObject([{ state: 'in-sync' }]);
  await expectIo('data', 'read -P 7 3M 4k');
});
