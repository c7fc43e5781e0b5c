/*
 * Tests FolioSplitter, which splits large page-cache folios of a leg file before small writes,
 * because small writes into a large folio are slow.
 */

import { closeSync, ftruncateSync, openSync, readFileSync, writeFileSync } from 'node:fs';
import { randomBytes } from 'node:crypto';
import { join } from 'node:path';

import { FolioSplitter } from '../../../daemon/host/data-path/folio-split.ts';
import { PageCache } from '../../../daemon/host/data-path/page-cache.ts';
import { isKernelAtLeast } from '../../../daemon/host/os/kernel-version.ts';
import { splitCachedFolio } from '../../../daemon/host/data-path/syscall.ts';
import { runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const KIB = 1024;
const MIB = 1024 * KIB;
const TMPFS_MAGIC = 0x01021994;
const directory = createTempDir();

it('splits once for each 256 KiB range that receives small writes', () => {
  const splitOffsets: number[] = [];
  const splitter = new FolioSplitter(7, 64 * MIB, (_, offset) => splitOffsets.push(offset));
  for (const offset of [0, 4096, 255 * KIB, 256 * KIB, 300 * KIB, 64 * MIB - 4096, 0]) {
    splitter.beforeWrite(offset);
  }
  expect(splitOffsets).toEqual([0, 256 * KIB, 64 * MIB - 4096]);
});

describe('splitCachedFolio', () => {
  const contents = randomBytes(4 * MIB + 100);
  /** Rewrites the file `leg` with `contents`, and returns a new read-write descriptor for it. */
  const open = (): number => {
    const path = join(directory, 'leg');
    writeFileSync(path, contents);
    return openSync(path, 'r+');
  };

  it('changes no data and leaves no mapping behind', () => {
    const fd = open();
    for (let offset = 0; offset < contents.length; offset += 64 * KIB) splitCachedFolio(fd, offset);
    splitCachedFolio(fd, contents.length - 1);
    expect(readFileSync(join(directory, 'leg')).equals(contents)).toBe(true);
    expect(readFileSync('/proc/self/maps', 'utf8')).not.toContain(directory);
    closeSync(fd);
  });

  it('uses the page size of the kernel', () => {
    closeSync(open());
    const source = join(ROOT, 'test/support/process/large-pages.c');
    expect(runSync(directory, 'gcc', '-shared', '-fPIC', '-o', 'pages.so', source).code).toBe(0);
    const script = `const { isCached, splitCachedFolio } = await import(process.argv[1]);
      const fd = fs.openSync('leg');
      splitCachedFolio(fd, 20480);
      console.log(isCached(fd, 4096, 65536));`;
    const module = join(ROOT, 'dist/daemon/host/data-path/syscall.js');
    const node = [process.execPath, '--input-type=module', '-e', script, module];
    const { stdout } = runSync(directory, 'env', 'LD_PRELOAD=./pages.so', ...node);
    expect(stdout).toBe('16384 bytes at 16384\ntrue\n');
  });

  it('does nothing past the end of a truncated file or with an invalid descriptor', () => {
    const fd = open();
    ftruncateSync(fd, 4096);
    for (const offset of [4096, 2 * MIB, 2 ** 40]) splitCachedFolio(fd, offset);
    closeSync(fd);
    splitCachedFolio(-1, 0);
    const reopenedFd = open();
    splitCachedFolio(reopenedFd, 0);
    expect(readFileSync(join(directory, 'leg')).equals(contents)).toBe(true);
    expect(readFileSync('/proc/self/maps', 'utf8')).not.toContain(directory);
    closeSync(reopenedFd);
  });
});

it.each([
  ['6.18.44-fc-v669', true],
  ['6.16.0', true],
  ['7.0.1', true],
  ['6.15.9', false],
  ['5.19.0', false],
  ['', false],
])('knows whether kernel %s uses large folios for ext4: %s', (kernel, expected) => {
  expect(isKernelAtLeast(kernel, 6, 16)).toBe(expected);
});

it('creates no splitter for a file on tmpfs', () => {
  const fd = openSync(directory, 'r');
  expect(new PageCache(fd, TMPFS_MAGIC).createSplitter(MIB)).toBeNull();
  closeSync(fd);
});
