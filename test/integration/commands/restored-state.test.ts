// Tests the start from a state directory that was restored from a backup, after the legs have changed.
import { copyFileSync, cpSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';

import {
  DEVICE_BYTES,
  MIB,
  createLinear,
  expectPattern,
  legStates,
  ok,
  path,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

async function replace(old: string, next: string): Promise<void> {
  await ok(`leg replace data ${old} ${next} --create`);
  await waitUntil(async () => !(await legStates()).join().includes(old));
  await waitForSync();
}

async function restoreBackup(whileStopped: () => void = () => undefined): Promise<void> {
  await stop();
  rmSync('state', { recursive: true });
  renameSync('backup', 'state');
  whileStopped();
  await start();
}

describe.each(['running', 'stopped'])('a backup of a %s daemon', (daemonState) => {
  beforeEach(async () => {
    await startMirror();
    await write(1, 0, 1);
    await stop();
    if (daemonState === 'running') await start();
    cpSync('state', 'backup', { recursive: true, filter: (file) => !/\.(tmp|new)$/.test(file) });
    if (daemonState === 'stopped') await start();
  });

  it.each<[string, () => Promise<unknown>]>([
    ['one leg was replaced', () => replace('b.img', 'c.img')],
    [
      'both legs were replaced',
      async () => {
        await replace('b.img', 'c.img');
        await replace('a.img', 'd.img');
      },
    ],
    [
      'a new leg has taken the name of a removed one',
      async () => {
        await ok('leg remove data b.img');
        rmSync('b.img');
        await ok('leg add data b.img --create');
      },
    ],
    [
      'a replaced leg still has its old superblock',
      async () => {
        copyFileSync('b.img', 'b.old');
        await replace('b.img', 'c.img');
        renameSync('b.old', 'b.img');
      },
    ],
    [
      'a leg has moved',
      async () => {
        await ok('leg fail data b.img');
        await stop();
        renameSync('b.img', 'moved.img');
        await start();
        await ok('leg re-add data moved.img');
      },
    ],
    ['a leg was added', () => ok('leg add data c.img --create')],
    ['a leg was removed', () => ok('leg remove data a.img')],
    ['the mirror has grown', () => ok('resize data --size 32M')],
    ['a snapshot store was added', () => ok('resize data --snapshot-space 8M')],
  ])('starts the mirror as it was if %s', async (_, change) => {
    await change();
    await waitUntil(async () => (await status()).legs.every(({ state }) => state === 'in-sync'));
    await write(2, 0, 1);
    const describeMirror = async () => {
      const { legs, sizeBytes, conditions } = await status();
      const states = legs.map(({ leg, state }) => ({ leg, state }));
      return { states, sizeBytes, codes: conditions.map(({ code }) => code) };
    };
    const before = await describeMirror();
    await restoreBackup();
    expect(await describeMirror()).toEqual(before);
    await expectPattern(2, 0, 1);
    const record = JSON.parse(readFileSync('state/devices/data.json', 'utf8')) as object;
    expect(record).toMatchObject({ legs: before.states.map(({ leg }) => ({ path: leg })) });
  });
});

describe('a leg that only the superblocks list', () => {
  beforeEach(async () => {
    await startMirror();
    await stop();
    cpSync('state', 'backup', { recursive: true });
    await start();
  });

  it('is left alone if its path now holds other data', async () => {
    await replace('b.img', 'c.img');
    await restoreBackup(() => writeFileSync('c.img', Buffer.alloc(20 * MIB, 7)));
    expect((await status()).legs).toMatchObject([
      { leg: path('a.img'), state: 'in-sync' },
      {
        leg: path('c.img'),
        state: 'missing',
        recovery: { code: 'needs-re-add', isUnconfirmed: true },
      },
    ]);
    expect(readFileSync('c.img').equals(Buffer.alloc(20 * MIB, 7))).toBe(true);
  });

  it('has to be named by the operator if it is an export', async () => {
    const uri = await createLinear('x', DEVICE_BYTES + MIB);
    await ok('leg add data', uri);
    await waitForSync();
    await restoreBackup();
    const refusal = { code: 'unrecorded-legs', legs: [uri] };
    expect((await status()).cause).toMatchObject({ error: { refusal } });
  });
});
