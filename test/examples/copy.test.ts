// The examples run, on real files, on the library alone: what they copy is equal, and a destination that
// fails is named with its place while the others go on.
import { randomBytes } from 'node:crypto';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Place } from '../support/process/sandbox.ts';
import { ROOT } from '../support/root.ts';
import { run } from '../support/process/run.ts';
import type { Ran } from '../support/process/run.ts';

const EXAMPLES = join(ROOT, 'examples');

const place = new Place();
const path = (name: string): string => place.path(name);

function make(name: string, bytes: number): Buffer {
  const content = randomBytes(bytes);
  writeFileSync(path(name), content);
  return content;
}

function copy(tool: string, ...names: string[]): Omit<Ran, 'stdout'> {
  const { code, stderr } = run(place.folder, process.execPath, join(EXAMPLES, tool), ...names);
  return { code, stderr };
}

describe.each(['mirrored-copy.js', 'sync-copy.js'])('%s', (tool) => {
  it.each([0, 512, 700_001])('copies %d bytes to new files', (bytes) => {
    const content = make('src', bytes);
    expect(copy(tool, 'src', 'a', 'b', 'c')).toEqual({ code: 0, stderr: '' });
    for (const name of ['a', 'b', 'c']) expect(readFileSync(path(name)).equals(content)).toBe(true);
  });

  it('keeps the size of an image, and what lies behind', () => {
    const content = make('src', 1000);
    const image = make('image', 5001);
    make('same', 1000);
    expect(copy(tool, 'src', 'image', 'same')).toEqual({ code: 0, stderr: '' });
    const found = readFileSync(path('image'));
    expect(found.subarray(0, 1000).equals(content)).toBe(true);
    // The last sector of a copy is whole: SRC's odd end is filled up with zeros.
    expect(found.subarray(1024).equals(image.subarray(1024))).toBe(true);
    expect(readFileSync(path('same')).equals(content)).toBe(true);
  });

  it('names each destination that fails, and where; the others are whole', () => {
    const content = make('src', 400_000);
    make('small', 300_000);
    const { code, stderr } = copy(
      tool,
      'src',
      'good',
      '/dev/full',
      'small',
      'no/such',
      '/dev/null',
    );
    expect(code).toBe(1);
    const lines = stderr.trim().split('\n').sort();
    expect(lines).toEqual([
      '/dev/full: failed at byte 0: ENOSPC',
      'no/such: failed at byte 0: ENOENT',
      expect.stringMatching(/^small: failed at byte 262144: EIO/) as string,
    ]);
    expect(readFileSync(path('good')).equals(content)).toBe(true);
  });

  it('exits with 2 for a source that is not there, and for usage', () => {
    expect(copy(tool, 'src', 'a', 'b')).toEqual({ code: 2, stderr: 'src: ENOENT\n' });
    const { code, stderr } = copy(tool, 'src');
    expect(code).toBe(2);
    expect(stderr).toMatch(/^usage: /);
  });

  it('exits with 2 for a source that opens but cannot be read, and writes nothing', () => {
    expect(copy(tool, '.', 'a', 'b')).toMatchObject({ code: 2 });
    expect(readFileSync(path('a')).length).toBe(0);
  });
});
