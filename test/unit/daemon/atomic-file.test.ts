// Tests AtomicFile on a full 1 MiB tmpfs. The daemon uses AtomicFile for the JSON file that
// describes each device. AtomicFile keeps a preallocated spare file, so that the contents can be
// replaced when the filesystem has no free space.
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';
import { open } from 'node:fs/promises';
import { join } from 'node:path';

import { removeFileDurably, AtomicFile } from '../../../daemon/state/atomic-file.ts';
import { OwnerFiles } from '../../../daemon/state/owner-files.ts';
import { needs } from '../../support/capabilities.ts';
import { mountSmallTmpfs } from '../../support/process/faulty-leg.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const PAGE_BYTES = 4096;
const dir = createTempDir();
/** Returns file contents that start with `generation` and need two pages. */
const makeText = (generation: number): string => `${generation} ${'x'.repeat(6000)}\n`;

describe('a file on a full disk', () => {
  needs('mounts');

  let mountPoint: string;
  let path: string;
  let file: AtomicFile;
  let replaceCount = 0;
  const onReplaced = (): void => {
    replaceCount += 1;
  };
  /** Uses up all free space with the file `filler`, and asserts that the write ends in ENOSPC. */
  const fillDisk = (): void => {
    expect(() => writeFileSync(join(mountPoint, 'filler'), Buffer.alloc(2 ** 21))).toThrow(
      'ENOSPC',
    );
  };

  beforeEach(async () => {
    mountPoint = mountSmallTmpfs(mkdtempSync(join(dir, 'test-')), 1);
    mkdirSync(join(mountPoint, 'devices'));
    path = join(mountPoint, 'devices/d.json');
    file = new AtomicFile(path);
    await file.replace(makeText(0), onReplaced);
  });

  it('can be replaced repeatedly, also by a newly started daemon', async () => {
    fillDisk();
    for (let i = 1; i < 20; i += 1) await file.replace(makeText(i), onReplaced);
    expect(readFileSync(path, 'utf8')).toBe(makeText(19));
    await new AtomicFile(path).replace(makeText(20), onReplaced);
    expect(readFileSync(path, 'utf8')).toBe(makeText(20));
    expect(replaceCount).toBe(21);
  });

  it('can record a new owner of an export that has the name of a device', async () => {
    const owners = new OwnerFiles(join(mountPoint, 'owners'));
    const owner = { id: 'a', activation: 'a', number: 1, host: 'a', isReleased: false };
    await owners.write('d', owner);
    fillDisk();
    await owners.write('d', { ...owner, number: 2 });
    await file.replace(makeText(1), onReplaced);
    expect(owners.read('d')?.number).toBe(2);
    expect(readFileSync(path, 'utf8')).toBe(makeText(1));
  });

  it('is written completely if the free space holds only a part of it', async () => {
    fillDisk();
    const filler = join(mountPoint, 'filler');
    truncateSync(filler, statSync(filler).size - PAGE_BYTES);
    for (let i = 1; i < 6; i += 1) {
      await file.replace(makeText(i), onReplaced);
      expect(readFileSync(path, 'utf8')).toBe(makeText(i));
    }
  });

  it('keeps its old contents if the spare file is gone too', async () => {
    rmSync(join(mountPoint, 'spare'), { recursive: true });
    fillDisk();
    await expect(file.replace(makeText(1), onReplaced)).rejects.toThrow('ENOSPC');
    expect(readFileSync(path, 'utf8')).toBe(makeText(0));
    rmSync(join(mountPoint, 'filler'));
    await file.replace(makeText(2), onReplaced);
    expect(readFileSync(path, 'utf8')).toBe(makeText(2));
  });

  it('leaves no spare file behind when it is removed', async () => {
    expect(existsSync(join(mountPoint, 'spare/d.json'))).toBe(true);
    await removeFileDurably(path);
    expect(
      [path, join(mountPoint, 'spare/d.json')].filter((candidate) => existsSync(candidate)),
    ).toEqual([]);
  });
});

it('syncs the directory when a removal is repeated after a failed sync', async () => {
  const path = join(dir, 'removed.json');
  const file = await open(path, 'w');
  await file.close();
  const prototype = Object.getPrototypeOf(file) as { sync: () => Promise<void> };
  const { sync } = prototype;
  let syncs = 0;
  prototype.sync = () =>
    (syncs += 1) === 1 ? Promise.reject(new Error('EIO')) : Promise.resolve();
  try {
    await expect(removeFileDurably(path)).rejects.toThrow('EIO');
    await expect(removeFileDurably(path)).rejects.toThrow('ENOENT');
    expect(syncs).toBe(2);
  } finally {
    prototype.sync = sync;
  }
});
