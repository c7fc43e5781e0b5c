// Tests the margin on new disks, the refusal of a smaller leg with its advice, and shrinking the snapshot store.
import { copyFileSync, renameSync, statSync } from 'node:fs';

import { needs } from '../../support/capabilities.ts';
import {
  MIB,
  createLinear,
  createSparseFile,
  expectIo,
  expectRefused,
  followRefusal,
  ok,
  path,
  readLegData,
  restart,
  start,
  status,
  stop,
  waitForSync,
} from '../../support/daemon/in-process.ts';
import { runProgram } from '../../support/process/run.ts';

const disks: string[] = [];
beforeEach(() => start());
afterEach(async () => {
  await stop();
  for (const disk of disks.splice(0)) runProgram('losetup', '--detach', disk);
});

describe('a degraded mirror of 16 MiB with a store of 8 MiB', () => {
  beforeEach(async () => {
    await ok('create data --mirror a b --size 16M --snapshot-space 8M');
    await ok('leg fail data b');
    await expectIo('data', 'write -P 1 0 16M');
  });

  it.each([
    ['leg add data', 22 * MIB, 5 * MIB],
    ['leg replace data b', 16.5 * MIB, undefined],
  ])('prints commands after which "%s" accepts %d bytes', async (command, bytes, storeBytes) => {
    if (command === 'leg add data') await ok('leg remove data b');
    for (const step of [
      'create data@1',
      'remove data@1',
      'create data@1',
      'create data@2',
      'hold data@2',
    ])
      await ok(`snapshot ${step}`);
    await expectIo('data', 'write -P 2 0 1M');
    expect(await followRefusal(`${command} ${await createLinear('c', bytes)}`)).toContain(
      'delete all snapshots',
    );
    await restart();
    await waitForSync();
    const { sizeBytes, snapshots } = await status();
    expect([sizeBytes, snapshots?.storeBytes]).toEqual([16 * MIB, storeBytes]);
    await ok('scrub data --dry-run');
    await ok('leg remove data a');
    await expectIo('data', 'read -P 2 0 1M', 'read -P 1 1M 15M');
  });

  it('refuses a leg that lacks only the room for checksums', async () => {
    await followRefusal(`leg replace data b ${await createLinear('c', statSync('a').size - 512)}`);
    expect((await status()).legs.map(({ cause }) => cause)).toEqual([null, null]);
  });

  it('offers to turn off the checksums only if nothing else helps', async () => {
    const leg = await createLinear('c', 16 * MIB + 56 * 1024);
    expect(await followRefusal(`leg replace data b ${leg}`)).toContain('--checksums off');
  });

  it('prints no command for a leg that is smaller than the device', async () => {
    await expectRefused(
      1,
      /cannot shrink, so use a larger leg/,
      'leg add data',
      await createLinear('c', 15 * MIB),
    );
  });

  it.each([false, true])(
    'resyncs the leg that has missed the shrink (restart: %s)',
    async (restarts) => {
      await ok('resize data --snapshot-space 0');
      if (restarts) await restart();
      await ok('leg re-add data b');
      await waitForSync();
      await restart();
      expect(await status()).toMatchObject({ state: 'in-sync', sizeBytes: 16 * MIB });
      expect(readLegData('b', 16 * MIB).equals(Buffer.alloc(16 * MIB, 1))).toBe(true);
    },
  );

  it.each([2 * MIB, 8 * MIB - 4096])(
    'keeps the bookmarks in a store of %d bytes',
    async (storeBytes) => {
      await ok('snapshot create data@1');
      await ok('snapshot remove data@1');
      await expectIo('data', 'write -P 2 1M 1M');
      const changes = await ok('snapshot diff data@1');
      await ok(`resize data --snapshot-space ${storeBytes}`);
      await restart();
      expect((await status()).snapshots).toMatchObject({ storeBytes });
      expect(await ok('snapshot diff data@1')).toBe(changes);
      await ok('snapshot create data@2');
      await expectIo('data', 'write -P 3 1M 1M');
      await expectIo('data@2', 'read -P 2 1M 1M');
    },
  );
});

it('resyncs a leg that is restored to its state before the shrink', async () => {
  await ok('create data --mirror a b --size 16M --snapshot-space 8M');
  copyFileSync('b', 'old');
  await ok('resize data --snapshot-space 2M');
  await expectIo('data', 'write -P 1 0 1M');
  await stop();
  // A new file has no write stamp, like a restored disk.
  renameSync('old', 'b');
  await start();
  await ok('leg re-add data b');
  await waitForSync();
  expect(readLegData('b', MIB).equals(Buffer.alloc(MIB, 1))).toBe(true);
});

it('finds no corruption after it has grown into the space of a removed store', async () => {
  await ok('create data --mirror a b --size 5M --snapshot-space 2M');
  await ok('resize data --snapshot-space 0');
  await ok('resize data');
  await expectIo('data', 'write -P 1 5124k 4k', 'read -P 0 5M 4k', 'read -P 0 6M 1M');
  await ok('scrub data --dry-run');
});

describe('a new mirror on disks', () => {
  needs('loop devices');

  function createDisk(name: string, bytes: number): string {
    createSparseFile(name, bytes);
    const disk = runProgram('losetup', '--find', '--show', path(name));
    disks.push(disk);
    return disk;
  }

  it.each(['', '--assume-clean', '--snapshot-space 0', '--size 60M'])(
    'accepts a slightly smaller disk, even after dmio resize (%s)',
    async (options) => {
      await ok(`create data --mirror ${createDisk('a', 64 * MIB)} ${options}`);
      await ok('resize data');
      await ok('leg add data', createDisk('b', 63.75 * MIB));
      await waitForSync();
      expect((await status()).legs[1]?.cause).toBeNull();
    },
  );

  it.each(['--from DISK', '--size 64376K'])('has no margin with %s', async (options) => {
    await ok(`create data --mirror DISK ${options}`.replaceAll('DISK', createDisk('a', 64 * MIB)));
    expect((await status()).sizeBytes).toBeGreaterThanOrEqual(64376 * 1024);
  });
});
