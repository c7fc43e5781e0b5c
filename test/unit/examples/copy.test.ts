// Tests the two copy programs in examples/, which use only the dm-io library to copy one source to
// several destinations. The programs run as real processes on files in a temporary directory.
import { randomBytes } from 'node:crypto';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Sandbox } from '../../support/process/sandbox.ts';
import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';
import type { RunResult } from '../../support/process/run.ts';

const EXAMPLES = join(ROOT, 'examples');

const sandbox = new Sandbox();
const path = (name: string): string => sandbox.path(name);

function createRandomFile(name: string, bytes: number): Buffer {
  const content = randomBytes(bytes);
  writeFileSync(path(name), content);
  return content;
}

/**
 * Runs the example program `tool`. The first name is the source, and the others are the
 * destinations.
 */
function runCopy(tool: string, ...names: string[]): Omit<RunResult, 'stdout'> {
  const { code, stderr } = runSync(sandbox.dir, process.execPath, join(EXAMPLES, tool), ...names);
  return { code, stderr };
}

describe.each(['mirrored-copy.js', 'sync-copy.js'])('%s', (tool) => {
  it.each([0, 512, 700_001])('copies %d bytes to new files', (bytes) => {
    const content = createRandomFile('src', bytes);
    expect(runCopy(tool, 'src', 'a', 'b', 'c')).toEqual({ code: 0, stderr: '' });
    for (const name of ['a', 'b', 'c']) expect(readFileSync(path(name)).equals(content)).toBe(true);
  });

  it('keeps the size of a larger destination, and its data beyond the copy', () => {
    const content = createRandomFile('src', 1000);
    const image = createRandomFile('image', 5001);
    createRandomFile('same', 1000);
    expect(runCopy(tool, 'src', 'image', 'same')).toEqual({ code: 0, stderr: '' });
    const actual = readFileSync(path('image'));
    expect(actual.subarray(0, 1000).equals(content)).toBe(true);
    // Bytes 1000 to 1023 are not compared, because the copy pads its last sector with zeros.
    expect(actual.subarray(1024).equals(image.subarray(1024))).toBe(true);
    expect(readFileSync(path('same')).equals(content)).toBe(true);
  });

  it('reports each failed destination with its offset, and completes the others', () => {
    const content = createRandomFile('src', 400_000);
    createRandomFile('small', 300_000);
    const { code, stderr } = runCopy(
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

  it('exits with 2 for a missing source and for a usage error', () => {
    expect(runCopy(tool, 'src', 'a', 'b')).toEqual({ code: 2, stderr: 'src: ENOENT\n' });
    const { code, stderr } = runCopy(tool, 'src');
    expect(code).toBe(2);
    expect(stderr).toMatch(/^usage: /);
  });

  it('exits with 2 for a source that is a directory, and creates nothing', () => {
    expect(runCopy(tool, '.', 'a', 'b')).toMatchObject({ code: 2 });
    expect(existsSync(path('a'))).toBe(false);
  });
});
