// A device is removed while requests are under way on its legs: its users are rid of it at once, and the legs are
// free when they have answered.
import { readdirSync } from 'node:fs';

import {
  MIB,
  path,
  start,
  dmio,
  ok,
  refused,
  status,
  until,
  io,
} from '../support/daemon/in-process.ts';
import { breakableLeg } from '../support/process/faulty-leg.ts';

const SECTORS = (4 * MIB) / 512;
const linearOn = (leg: string): string => `0 ${SECTORS} linear ${path(leg)} 0`;

it('a mirror that is removed with a write under way lets go of its legs when that has ended', async () => {
  const leg = await breakableLeg(path('.'), 'stuck', 'pwrite', 4);
  await start();
  await ok('create slow --table', `0 ${SECTORS} linear ${leg.path} 0`);
  // Not a file: while others write to its disk a leg gets on, and is waited for.
  await ok('create quick --table', `0 ${SECTORS} zero`);
  const legs = '2 dm:quick 0 dm:slow 0';
  await ok('create g --table', `0 ${SECTORS} mirror core 2 1024 nosync ${legs}`);
  leg.stop();
  // Nobody answers it: its connection goes with the device.
  const writing = expect(io('g', 'write -P 7 0 4k')).rejects.toThrow('closed');
  await until(async () => ((await status('g')).regions?.dirty ?? 0) > 0, 'g');
  await ok('remove g --force');
  await refused(4, 'device g does not exist', 'status g');
  await refused(5, 'device slow is in use as a leg of g', 'remove slow');
  const why =
    'device g was removed with requests in flight, and its legs have not completed them yet. Wait until they have';
  await refused(5, why, 'create g --table', `0 ${SECTORS} zero`);
  leg.goOn();
  await writing;
  while ((await dmio('remove slow')).code !== 0);
  await ok('create g --table', `0 ${SECTORS} zero`);
});

it('a leg that was given up on keeps no mirror from being removed, and the daemon at work', async () => {
  const leg = await breakableLeg(path('.'), 'stuck', 'pwrite', 4);
  await start();
  // It must not pass while the leg still answers, and the machine stalls.
  const timeouts = ['--leg-timeout', '0', '--leg-timeout', `${leg.path}=3`];
  await ok('create data --size 4M --assume-clean --mirror good.img', leg.path, ...timeouts);
  leg.stop();
  await io('data', 'write -P 7 0 4k');
  await ok('remove data');
  expect(await ok('ls')).toBe('no devices\n');
  const again = ['create', 'x', '--table', linearOn('good.img')];
  await refused(5, 'in use by this daemon', ...again);
  leg.goOn();
  while ((await dmio(...again)).code !== 0);
  expect((await status('x')).state).toBe('in-sync');
});

it('devices that came and went leave no descriptor behind', async () => {
  await start('engine = "auto"\n');
  const open = (): number => readdirSync('/proc/self/fd').length;
  const comeAndGo = async (): Promise<void> => {
    await ok('create z --table', '0 8 zero');
    await ok('remove z');
  };
  await comeAndGo();
  const before = open();
  for (let i = 0; i < 4; i += 1) await comeAndGo();
  // A thread ends behind the answer.
  while (open() > before) await comeAndGo();
  expect(open()).toBeLessThanOrEqual(before);
});
