// Tests removing a device while requests are in flight on its legs (the files or devices that store
// its data). The device must disappear immediately, and its legs must be released when the requests
// complete. `createFaultyLeg` provides a file whose I/O the test can pause.
//
// A leg written as `dm:NAME` is another device of the same daemon.
//
// The fixture (test/support/daemon/in-process.ts) runs the daemon and the `dmio` CLI inside the
// test process, in a new directory for each test. I/O commands use the syntax of qemu-io. The first
// argument of `expectRefused` is the expected exit code: 5 (busy or data would be lost).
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
} from '../../support/daemon/in-process.ts';
import { expectError } from '../../support/daemon/command-error.ts';
import { createFaultyLeg } from '../../support/process/faulty-leg.ts';

const SECTORS = (4 * MIB) / 512;
const linearTable = (leg: string): string => `0 ${SECTORS} linear ${path(leg)} 0`;

describe('with a stuck leg', () => {
  needs('FUSE');

  it('releases the legs of a removed mirror when its in-flight write completes', async () => {
    const leg = await createFaultyLeg(path('.'), 'stuck', 'pwrite', 4);
    await start();
    await ok('create slow --table', `0 ${SECTORS} linear ${leg.path} 0`);
    // The second leg uses the zero target instead of a file. The daemon extends its timeout for a
    // file while the disk below that file makes progress, so the I/O of other processes could delay
    // this test.
    await ok('create quick --table', `0 ${SECTORS} zero`);
    const legs = '2 dm:quick 0 dm:slow 0';
    await ok('create g --table', `0 ${SECTORS} mirror core 2 1024 nosync ${legs}`);
    leg.pauseServer();
    // The write gets no reply, because removing the device closes the connection.
    const writing = expect(expectIo('g', 'write -P 7 0 4k')).rejects.toThrow('closed');
    await waitUntil(async () => ((await status('g')).regions?.dirty ?? 0) > 0, 'g');
    await removeUnflushed('g');
    await expectError({ code: 'no-device' }, 'status g');
    await expectRefused(5, 'device slow is in use as a leg of g', 'remove slow');
    const message =
      'device g was removed with requests in flight, and its legs have not completed them yet. Try again when they have completed';
    await expectRefused(5, message, 'create g --table', `0 ${SECTORS} zero`);
    leg.resumeServer();
    await writing;
    while ((await dmio('remove slow')).code !== 0);
    await ok('create g --table', `0 ${SECTORS} zero`);
  });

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
    await ok('create x --table', linearTable('good.img'));
    await expectIo('x', 'read -P 7 0 4k');
    const createArgs = ['create', 'data', '--table', `0 ${SECTORS} zero`];
    await expectRefused(5, 'was removed with requests in flight', ...createArgs);
    leg.resumeServer();
    while ((await dmio(...createArgs)).code !== 0);
    await ok('create y --table', `0 ${SECTORS} linear ${leg.path} 0`);
  });
});

it('leaks no file descriptors when devices are created and removed', async () => {
  await start('engine = "auto"\n');
  const countOpenFds = (): number => readdirSync('/proc/self/fd').length;
  const createAndRemove = async (): Promise<void> => {
    await ok('create z --table', '0 8 zero');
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
