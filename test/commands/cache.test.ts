// Tests the `--cache` option of a leg (a file or disk that stores a device's data): parsing,
// persistence across a restart, and the effect on the page cache. `--cache none` opens the leg
// with O_DIRECT, and `--cache writeback` uses the page cache.
import { mkdirSync, readdirSync, readFileSync } from 'node:fs';
import { basename } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { runProgram } from '../support/process/run.ts';
import {
  MIB,
  path,
  start,
  restart,
  ok,
  expectRefused,
  createSparseFile,
  expectIo,
  stop,
} from '../support/daemon/in-process.ts';

/** Returns true if little of the leg is in the page cache, although 512 KiB have just been written. */
function isDirect(leg: string): boolean {
  return Number(runProgram('fincore', '-bno', 'RES', path(leg))) < MIB / 2;
}

it.each([
  // Each row has the options and the expected message, in which F/ stands for the test's directory.
  ['--cache off', 'cache "off": expected none, writeback, LEG=none or LEG=writeback'],
  ['--cache b.img=none', 'the device has no leg F/b.img'],
  ['--cache none --cache writeback', 'cache: specified twice for all legs'],
  ['--cache a.img=none --cache a.img=none', 'cache: specified twice for F/a.img'],
])('refuses %s with a one-line error', async (args, message) => {
  createSparseFile('a.img', MIB);
  const expected = message.replaceAll('F/', path('/'));
  await start();
  await expectRefused(2, expected, `create data --linear a.img ${args}`);
});

it('keeps the cache mode across a restart', async () => {
  createSparseFile('c.img', MIB);
  await start('engine = "node"');
  await ok('create data --mirror a.img b.img --size 1M --cache a.img=none');
  await ok('create single --linear c.img --cache none');
  await restart();
  for (const name of ['data', 'single']) await expectIo(name, 'write -P 7 512k 512k');
  expect(['a.img', 'b.img', 'c.img'].map(isDirect)).toEqual([true, false, true]);
  await expectIo('data', 'write -P 7 100 5000', 'read -P 7 100 5000', 'read -P 0 0 100');
});

describe('a leg on ramfs', () => {
  needs('mounts');

  it('refuses cache=none on a filesystem without O_DIRECT, and leaves no file behind', async () => {
    mkdirSync('ram');
    runProgram('mount', '-t', 'ramfs', 'ramfs', path('ram'));
    try {
      await start();
      const expected =
        `leg ${path('ram/a')} cannot be opened with cache=none: its filesystem ` +
        'does not support O_DIRECT. Use cache=writeback';
      await expectRefused(1, expected, 'create data --mirror ram/a ram/b --size 1M --cache none');
      expect(readdirSync('ram')).toEqual([]);
    } finally {
      runProgram('umount', path('ram'));
    }
  });
});

describe('a leg on a disk', () => {
  needs('loop devices');

  it('defaults to cache=none on a disk with 4096-byte sectors, and accepts unaligned I/O', async () => {
    createSparseFile('image', MIB);
    const disk = runProgram('losetup', '-f', '--show', '-b', '4096', path('image'));
    try {
      await start();
      await ok('create data --linear', disk);
      await expectIo('data', 'write -P 7 100 5000', 'read -P 7 100 5000', 'read -P 0 0 100');
      const countReads = (): number =>
        parseInt(readFileSync(`/sys/block/${basename(disk)}/stat`, 'ascii'));
      const before = countReads();
      await expectIo('data', 'read -P 7 100 5000');
      expect(countReads()).toBeGreaterThan(before);
      await stop();
    } finally {
      runProgram('losetup', '-d', disk);
    }
  });
});
