// Tests that no command overwrites a current leg of a stopped mirror, and that both printed remedies work.
import { execFileSync } from 'node:child_process';
import { copyFileSync, readFileSync, truncateSync, writeFileSync } from 'node:fs';

import {
  dmio,
  expectIo,
  expectRefused,
  exportUri,
  MIB,
  ok,
  path,
  start,
  status,
  stop,
  waitForSync,
} from '../../support/daemon/in-process.ts';

beforeEach(async () => {
  await start();
  await ok('create data --mirror a b --size 4M');
  await expectIo('data', 'write -P 7 0 1M');
  await ok('remove data');
});
afterEach(() => stop());

/** Expects a refusal that leaves the leg `a` unchanged, and runs one of its two remedies. */
async function expectRemedy(command: string, remedy: 'start' | 'erase', flags = ''): Promise<void> {
  const before = readFileSync('a');
  const { code, stderr } = await dmio(command);
  expect(code).toBe(5);
  expect(readFileSync('a').equals(before)).toBe(true);
  const found =
    /run:\s+dmio (?<start>.*assemble.*)\. To .*run:\s+dmio (?<erase>.*zero-superblock.*)/.exec(
      stderr,
    );
  const steps = `${found?.groups?.[remedy] ?? stderr} ${flags}`;
  for (const step of steps.split(' && dmio ')) await ok(step);
}

it.each(['', '--force'])('leads from "create %s" to the existing mirror', async (flag) => {
  await expectRemedy(`create data --mirror a b ${flag}`, 'start');
  expect((await status()).state).toBe('in-sync');
  await expectIo('data', 'read -P 7 0 1M');
});

describe('with a new mirror of the same name', () => {
  beforeEach(() => ok('create data --mirror c d --size 4M'));

  it.each([
    'create new --mirror a b',
    'create new --mirror a b --assume-clean',
    'create new --mirror a e --from a',
    'leg add data a',
    'leg replace data d a',
  ])('"%s --force" needs zero-superblock first', async (command) => {
    await expectRemedy(`${command} --force`, 'erase');
    await ok(`${command} --force`);
  });

  it('protects the legs from a restore', async () => {
    const { image } = JSON.parse(await ok('backup data backups --json')) as { image: string };
    await expectRemedy(`restore ${image} new --mirror a b --force`, 'erase');
  });

  it.each(['start', 'erase'] as const)(
    'can %s a leg that has taken the path of a failed one',
    async (remedy) => {
      await ok('leg fail data d');
      copyFileSync('a', 'd');
      await expectRemedy(
        'leg re-add data d --force',
        remedy,
        remedy === 'start' ? '--degraded' : '',
      );
      if (remedy === 'erase') await waitForSync();
      expect(readFileSync('d')[0]).toBe(remedy === 'erase' ? 0 : 7);
    },
  );
});

it('recognizes enlarged legs that are not files', async () => {
  for (const leg of ['a', 'b']) {
    truncateSync(leg, 64 * MIB);
    await ok(`create disk-${leg} --linear ${leg}`);
  }
  await expectRemedy(
    `create data --mirror ${exportUri('disk-a')} ${exportUri('disk-b')} --force`,
    'start',
  );
  await expectIo('data', 'read -P 7 0 1M');
});

describe.each([
  ['primary', (sectors: number) => `2048,${sectors}`],
  ['second logical', (sectors: number) => `512,,E\n1024,8\n2048,${sectors}`],
])('a disk whose %s partition is a current leg', (_, describeTable) => {
  beforeEach(async () => {
    const leg = readFileSync('a');
    writeFileSync('disk', Buffer.concat([Buffer.alloc(MIB), leg, Buffer.alloc(MIB)]));
    const input = describeTable(leg.length / 512);
    execFileSync('sfdisk', ['-q', '--no-reread', '--no-tell-kernel', path('disk')], { input });
    await ok('create other --mirror c --size 4M');
  });

  it.each(['create new --mirror disk --force', 'leg add other disk --force'])(
    'is refused by "%s" until its partitions have been deleted',
    async (command) => {
      const before = readFileSync('disk');
      await expectRefused(
        5,
        /partition of leg .* mirror data .* run: sfdisk --delete \S+disk$/m,
        command,
      );
      expect(readFileSync('disk').equals(before)).toBe(true);
      execFileSync('sfdisk', ['-q', '--no-reread', '--no-tell-kernel', '--delete', path('disk')]);
      await ok(command);
    },
  );

  it('can become a mirror with its content', async () => {
    await ok('create new --mirror disk copy --from disk');
    await expectIo('new', 'read -P 7 1M 1M');
  });
});
