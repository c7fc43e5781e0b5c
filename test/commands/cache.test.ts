// Tests the `--cache` option of a leg (a file or disk that stores a device's data): parsing,
// persistence across a restart, and the effect on the file descriptor. `--cache none` opens the leg
// with O_DIRECT, and `--cache writeback` uses the page cache.
import { constants, mkdirSync, readdirSync, readFileSync, readlinkSync } from 'node:fs';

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

/**
 * Returns true if any descriptor of this process has the leg open with O_DIRECT. `leg` must be an
 * absolute path. Fails the test if the leg is not open.
 */
function isDirect(leg: string): boolean {
  const fds = readdirSync('/proc/self/fd').filter((fd) => readFdLink(fd) === leg);
  expect(fds.length).toBeGreaterThan(0);
  return fds.some((fd) => {
    const flags = /^flags:\s*([0-7]+)$/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'utf8'));
    return (parseInt(flags?.[1] ?? '', 8) & constants.O_DIRECT) !== 0;
  });
}

/** Returns the path that the descriptor `fd` of this process refers to, or "" if it is closed. */
function readFdLink(fd: string): string {
  try {
    return readlinkSync(`/proc/self/fd/${fd}`);
  } catch {
    return ''; // The descriptor was closed after the directory was listed.
  }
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
  // With io_uring, even a cached leg has a descriptor with O_DIRECT, for background reads.
  await start('engine = "node"');
  await ok('create data --mirror a.img b.img --size 1M --cache a.img=none');
  expect(isDirect(path('a.img'))).toBe(true);
  await ok('create single --linear c.img --cache none');
  await restart();
  const directFlags = ['a.img', 'b.img', 'c.img'].map((leg) => isDirect(path(leg)));
  expect(directFlags).toEqual([true, false, true]);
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
      expect(isDirect(disk)).toBe(true);
      await expectIo('data', 'write -P 7 100 5000', 'read -P 7 100 5000', 'read -P 0 0 100');
      await stop();
    } finally {
      runProgram('losetup', '-d', disk);
    }
  });
});
