// What a full disk, and a crash in mid-write, may do to the record of a device.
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
import { join } from 'node:path';

import { removeReplaced, ReplacedFile } from '../../../daemon/state/atomic-file.ts';
import { smallFileSystem } from '../../support/process/faulty-leg.ts';
import { describeAsRoot } from '../../support/process/root-only.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const PAGE_BYTES = 4096;
const folder = tempDirectory();
const textOf = (generation: number): string => `${generation} ${'x'.repeat(6000)}\n`;

describeAsRoot('a file on a full disk', () => {
  let small: string;
  let path: string;
  let file: ReplacedFile;
  let times = 0;
  const replaced = (): void => {
    times += 1;
  };
  const fill = (): void => {
    expect(() => writeFileSync(join(small, 'filler'), Buffer.alloc(2 ** 21))).toThrow('ENOSPC');
  };

  beforeEach(async () => {
    small = smallFileSystem(mkdtempSync(join(folder, 'test-')), 1);
    mkdirSync(join(small, 'devices'));
    path = join(small, 'devices/d.json');
    file = new ReplacedFile(path);
    await file.replace(textOf(0), replaced);
  });

  it('is replaced again and again, also by a daemon that has just started', async () => {
    fill();
    for (let i = 1; i < 20; i += 1) await file.replace(textOf(i), replaced);
    expect(readFileSync(path, 'utf8')).toBe(textOf(19));
    await new ReplacedFile(path).replace(textOf(20), replaced);
    expect(readFileSync(path, 'utf8')).toBe(textOf(20));
    expect(times).toBe(21);
  });

  it('is whole where a part of it finds room', async () => {
    fill();
    const filler = join(small, 'filler');
    truncateSync(filler, statSync(filler).size - PAGE_BYTES);
    for (let i = 1; i < 6; i += 1) {
      await file.replace(textOf(i), replaced);
      expect(readFileSync(path, 'utf8')).toBe(textOf(i));
    }
  });

  it('keeps what it held where even that room is taken', async () => {
    rmSync(join(small, 'spare'), { recursive: true });
    fill();
    await expect(file.replace(textOf(1), replaced)).rejects.toThrow('ENOSPC');
    expect(readFileSync(path, 'utf8')).toBe(textOf(0));
    rmSync(join(small, 'filler'));
    await file.replace(textOf(2), replaced);
    expect(readFileSync(path, 'utf8')).toBe(textOf(2));
  });

  it('leaves no spare one when it is removed', async () => {
    expect(existsSync(join(small, 'spare/d.json'))).toBe(true);
    await removeReplaced(path);
    expect([path, join(small, 'spare/d.json')].filter((each) => existsSync(each))).toEqual([]);
  });
});
