// Tests a running daemon whose state directory an operator deletes.
import { existsSync, mkdirSync, renameSync } from 'node:fs';

import {
  create,
  expectPattern,
  legStates,
  ok,
  path,
  start,
  stop,
  write,
} from '../../support/daemon/in-process.ts';

it.each([
  ['with', 'run'],
  ['without', undefined],
])(
  'keeps serving %s copies, restores nothing, and starts the mirror again with assemble --scan',
  async (_, runtimeDir) => {
    const startDaemon = () => start(undefined, runtimeDir && path(runtimeDir));
    mkdirSync('run');
    await startDaemon();
    await create();
    renameSync('state', 'gone');
    await write(1, 0, 1);
    // The failure of a leg and the stop both save the record.
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await stop();
    expect(existsSync('state/devices/data.json')).toBe(false);

    await startDaemon();
    expect(await ok('ls')).toBe('no devices\n');
    await ok(`assemble --scan ${path('.')}`);
    expect((await legStates())[0]).toBe('a.img in-sync');
    await expectPattern(2, 0, 1);
  },
);
