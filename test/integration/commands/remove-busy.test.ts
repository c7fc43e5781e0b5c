// Tests removing a device while requests are in flight on its legs (the files or devices that store
// its data). The device must disappear immediately, and its legs must be released when the requests
// complete. `createFaultyLeg` provides a file whose I/O the test can pause.
import { readdirSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import {
  MIB,
  path,
  start,
  dmio,
  ok,
  removeUnflushed,
  expectRefused,
  status,
  waitUntil,
  expectIo,
  createLinear,
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import { createFaultyLeg } from '../../support/process/faulty-leg.ts';
import { describeOnEachEngine } from '../../support/process/programs.ts';

describeOnEachEngine((engine) => {
  needs('FUSE');

  it('releases the legs of a removed mirror when its in-flight write completes', async () => {
    const leg = await createFaultyLeg(path('.'), 'stuck', 'pwrite', 4);
    await start(`engine = "${engine}"`);
    // The other leg is remote. The daemon extends its timeout for a file while the disk below that
    // file makes progress, so the I/O of other processes could delay this test.
    const quick = await createLinear('quick', 5 * MIB);
    await ok('create g --size 4M --assume-clean --mirror', quick, leg.path);
    leg.pauseServer();
    // The node engine closes the connection without a reply. An I/O thread is only asked to close it,
    // and first answers the write.
    const written = expectIo('g', 'write -P 7 0 4k');
    const writing = engine === 'node' ? expect(written).rejects.toThrow('closed') : written;
    await waitUntil(async () => ((await status('g')).regions?.dirty ?? 0) > 0);
    await removeUnflushed('g');
    await expectError({ code: 'no-device' }, 'status g');
    await expectRefused(5, 'is already in use by this daemon', 'create slow --linear', leg.path);
    const message =
      'device g was removed with requests in flight, and its legs have not completed them yet. Try again when they have completed';
    await expectRefused(5, message, 'create g --linear g --size 1M');
    leg.resumeServer();
    await writing;
    while ((await dmio('create slow --linear', leg.path)).code !== 0);
    await ok('create g --linear g --size 1M');
  });
});

describe('with a stuck leg', () => {
  needs('FUSE');

  it('removes a mirror that has a timed-out leg, and releases only that leg late', async () => {
    const leg = await createFaultyLeg(path('.'), 'stuck', 'pwrite', 4);
    await start();
    // Only the leg that will be paused has a timeout, and the value 0 disables it for the others. The
    // timeout is 3 seconds so that it does not expire on a busy machine before the pause.
    const timeouts = ['--leg-timeout', '0', '--leg-timeout', `${leg.path}=3`];
    await ok('create data --size 4M --assume-clean --mirror good.img', leg.path, ...timeouts);
    leg.pauseServer();
    await expectIo('data', 'write -P 7 0 4k');
    await ok('remove data');
    expect(await ok('ls')).toBe('no devices\n');
    await ok('create x --linear good.img');
    await expectIo('x', 'read -P 7 0 4k');
    const createArgs = ['create', 'data', '--linear', 'new.img', '--size', '1M'];
    await expectRefused(5, 'was removed with requests in flight', ...createArgs);
    leg.resumeServer();
    while ((await dmio(...createArgs)).code !== 0);
    await ok('create y --linear', leg.path);
  });
});

it('leaks no file descriptors when devices are created and removed', async () => {
  await start();
  const countOpenFds = (): number => readdirSync('/proc/self/fd').length;
  const createAndRemove = async (): Promise<void> => {
    await createLinear('z');
    await ok('remove z');
  };
  await createAndRemove();
  const before = countOpenFds();
  for (let i = 0; i < 4; i += 1) await createAndRemove();
  // A device's thread exits after the reply to "remove", so its descriptors may close late. With a
  // real leak, this loop never ends and the test times out.
  while (countOpenFds() > before) await createAndRemove();
  expect(countOpenFds()).toBeLessThanOrEqual(before);
});
