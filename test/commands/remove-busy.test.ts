// A device is removed while requests are under way on its legs: its users are rid of it at once, and the legs are
// free when they have answered.
import { readdirSync } from 'node:fs';

import {
  MIB,
  path,
  start,
  dmio,
  ok,
  expectRefused,
  status,
  waitUntil,
  expectIo,
} from '../support/daemon/in-process.ts';
import { createFaultyLeg } from '../support/process/faulty-leg.ts';

const SECTORS = (4 * MIB) / 512;
const linearTable = (leg: string): string => `0 ${SECTORS} linear ${path(leg)} 0`;

it('a mirror that is removed with a write under way lets go of its legs when that has ended', async () => {
  const leg = await createFaultyLeg(path('.'), 'stuck', 'pwrite', 4);
  await start();
  await ok('create slow --table', `0 ${SECTORS} linear ${leg.path} 0`);
  // Not a file: while others write to its disk a leg gets on, and is waited for.
  await ok('create quick --table', `0 ${SECTORS} zero`);
  const legs = '2 dm:quick 0 dm:slow 0';
  await ok('create g --table', `0 ${SECTORS} mirror core 2 1024 nosync ${legs}`);
  leg.pauseServer();
  // Nobody answers it: its connection goes with the device.
  const writing = expect(expectIo('g', 'write -P 7 0 4k')).rejects.toThrow('closed');
  await waitUntil(async () => ((await status('g')).regions?.dirty ?? 0) > 0, 'g');
  await ok('remove g --force');
  await expectRefused(4, 'device g does not exist', 'status g');
  await expectRefused(5, 'device slow is in use as a leg of g', 'remove slow');
  const message =
    'device g was removed with requests in flight, and its legs have not completed them yet. Wait until they have';
  await expectRefused(5, message, 'create g --table', `0 ${SECTORS} zero`);
  leg.resumeServer();
  await writing;
  while ((await dmio('remove slow')).code !== 0);
  await ok('create g --table', `0 ${SECTORS} zero`);
});

it('a leg that was given up on keeps no mirror from being removed, and the daemon at work', async () => {
  const leg = await createFaultyLeg(path('.'), 'stuck', 'pwrite', 4);
  await start();
  // It must not pass while the leg still answers, and the machine stalls.
  const timeouts = ['--leg-timeout', '0', '--leg-timeout', `${leg.path}=3`];
  await ok('create data --size 4M --assume-clean --mirror good.img', leg.path, ...timeouts);
  leg.pauseServer();
  await expectIo('data', 'write -P 7 0 4k');
  await ok('remove data');
  expect(await ok('ls')).toBe('no devices\n');
  const createArgs = ['create', 'x', '--table', linearTable('good.img')];
  await expectRefused(5, 'in use by this daemon', ...createArgs);
  leg.resumeServer();
  while ((await dmio(...createArgs)).code !== 0);
  expect((await status('x')).state).toBe('in-sync');
});

it('devices that came and went leave no descriptor behind', async () => {
  await start('engine = "auto"\n');
  const countOpenFds = (): number => readdirSync('/proc/self/fd').length;
  const createAndRemove = async (): Promise<void> => {
    await ok('create z --table', '0 8 zero');
    await ok('remove z');
  };
  await createAndRemove();
  const before = countOpenFds();
  for (let i = 0; i < 4; i += 1) await createAndRemove();
  // A thread ends behind the answer.
  while (countOpenFds() > before) await createAndRemove();
  expect(countOpenFds()).toBeLessThanOrEqual(before);
});
