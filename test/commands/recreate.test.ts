// Tests the ways to start a mirror again with all its data after it was removed or failed to start:
// `dmio resume`, `dmio assemble`, and the command that `dmio remove` suggests.
import { renameSync, symlinkSync } from 'node:fs';

import {
  examine,
  expectPattern,
  expectEqualData,
  waitForSync,
  expectIo,
  ok,
  path,
  expectRefused,
  start,
  legStates,
  status,
  stop,
  write,
  startMirror,
  restart,
} from '../support/daemon/in-process.ts';

describe('a device whose legs were moved away', () => {
  it('starts if symbolic links replace the legs', async () => {
    await start();
    await ok('create data --mirror a.img b.img --size 16M');
    await write(7, 1, 2);
    await stop();
    for (const leg of ['a', 'b']) {
      renameSync(`${leg}.img`, `${leg}.moved`);
      symlinkSync(`${leg}.moved`, `${leg}.img`);
    }
    await start();
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
    await expectPattern(7, 1, 2);
  });

  it.each(['resume', 'assemble', 'assemble elsewhere'])(
    'starts with `%s` once the legs are available, and keeps its identity',
    async (method) => {
      await startMirror('--read-policy', 'prefer=1');
      await write(7, 1, 2);
      await stop();
      for (const leg of ['a', 'b']) renameSync(`${leg}.img`, `${leg}.away`);
      await start();
      expect(await status()).toMatchObject({ state: 'failed' });
      expect((await status()).reason).toMatch(
        /a\.img does not exist; .* dmio assemble NEW_PATH\.\.\.\. To retry, run: dmio resume data$/,
      );
      await expectRefused(1, /device data has failed: .*a\.img does not exist/, 'resume data');
      const failed = /device data has failed: .*\. To retry, run: dmio resume data/;
      for (const line of ['suspend', 'stats', 'scrub', 'leg fail', 'leg re-add']) {
        await expectRefused(1, failed, `${line} data${line.startsWith('leg') ? ' 0' : ''}`);
      }

      const isElsewhere = method === 'assemble elsewhere';
      const legs = isElsewhere ? ['a.away', 'b.away'] : ['a.img', 'b.img'];
      if (!isElsewhere) {
        for (const leg of ['a', 'b']) renameSync(`${leg}.away`, `${leg}.img`);
      }
      if (method === 'resume') await ok('resume data');
      else {
        await expectRefused(
          5,
          /already exists as device data/,
          'assemble',
          ...legs,
          '--name',
          'other',
        );
        await ok('assemble', ...legs);
      }
      expect((await ok('ls')).trim().split('\n')).toHaveLength(2);
      expect(await legStates()).toEqual(legs.map((leg) => `${leg} in-sync`));
      await expectPattern(7, 1, 2);
      await restart();
      expect(await status()).toMatchObject({ state: 'in-sync', resync: null });
    },
  );
});

describe('dmio assemble after dmio remove', () => {
  it('starts the existing mirror with its UUID, leg states and data', async () => {
    await startMirror();
    await write(7, 1, 2);
    await ok('leg fail data b.img');
    await write(8, 4, 1);
    const { set, generation = 0 } = (await examine('a.img')).superblock ?? {};
    await ok('remove data');

    await ok('assemble a.img b.img');
    expect(await legStates()).toEqual(['a.img in-sync', 'b.img stale']);
    expect((await examine('a.img')).superblock?.set).toEqual(set);
    expect((await examine('a.img')).superblock?.generation).toBeGreaterThanOrEqual(generation);
    await expectPattern(7, 1, 2);
    await expectPattern(8, 4, 1);
    await ok('leg re-add data b.img');
    await waitForSync();
    await ok('remove data');
    expectEqualData('a.img', 'b.img');
  });
});

/**
 * Creates the 16 MiB mirror "data" from a.img and b.img on the running daemon, without an initial
 * resync. Reads prefer leg 1, which is b.img.
 */
async function createMirror(): Promise<void> {
  const sizes = '--size 16M --assume-clean --read-policy prefer=1';
  await ok(`create data --mirror a.img b.img ${sizes}`);
}

it('recreates a mirror that was reduced to one leg, which then accepts a new leg', async () => {
  await start();
  await createMirror();
  await expectIo('data', 'write -P 7 0 1M');
  await ok('leg remove data a.img');
  await ok('remove data');
  await ok('assemble b.img');
  expect(await legStates()).toEqual(['b.img in-sync']);
  await ok('leg add data c.img --create');
  await waitForSync();
  await ok('leg remove data b.img');
  await expectIo('data', 'read -P 7 0 1M');
  await restart();
  expect(await legStates()).toEqual(['c.img in-sync']);
});

/** Runs the `dmio` command with which `output` ends, and checks that it succeeds. */
async function runSuggestedCommand(output: string): Promise<void> {
  await ok(/.*dmio (.*)\n$/s.exec(output)?.[1] ?? '');
}

it.each([
  ['a mirror', '--mirror a.img b.img --size 1M'],
  ['a mirror with a failed leg', '--mirror a.img b.img --size 1M'],
])('restores %s with the command that dmio remove prints', async (label, createArgs) => {
  await start();
  await ok(`create data ${createArgs}`);
  await waitForSync();
  await write(7, 0, 1);
  if (label === 'a mirror with a failed leg') await ok('leg fail data 0');
  await runSuggestedCommand(await ok('remove data'));
  await expectPattern(7, 0, 1);
});

it('quotes leg paths that contain shell metacharacters in suggested commands', async () => {
  await start();
  await ok('create data --mirror a&b.img c.img --size 1M');
  await waitForSync();
  const leg = `'${path('a&b.img')}'`;
  expect(await ok('leg fail data 0')).toContain(`dmio leg re-add data ${leg}\n`);
  await ok('leg re-add data 0');
  await waitForSync();
  const output = await ok('remove data');
  expect(output).toContain(`dmio assemble ${leg} ${path('c.img')}\n`);
  await runSuggestedCommand(output);
});

it('restores a linear device with the command that dmio remove prints', async () => {
  await start();
  await ok('create low --mirror a.img b.img --size 1M');
  await ok('remove low');
  await ok('create data --linear a.img --size 1M');
  await write(7, 0, 1);
  await runSuggestedCommand(await ok('remove data'));
  await expectPattern(7, 0, 1);
});
