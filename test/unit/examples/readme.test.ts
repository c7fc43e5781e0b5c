// Runs the first JavaScript block of README.md as a user of the package would: in an empty project, from
// the packed tarball. The project has none of dmiod's dependencies, and no types of Node.js.
import { cpSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const [, program = '', output] =
  /^```js\n([^]*?)^```$[^]*?^```text\n([^]*?)^```$/m.exec(
    readFileSync(join(ROOT, 'README.md'), 'utf8'),
  ) ?? [];
const project = createTempDir();

function runOrThrow(dir: string, command: string, ...args: string[]): string {
  const { code, stdout, stderr } = runSync(dir, command, ...args);
  if (code !== 0) throw new Error(`${command} failed: ${stderr}`);
  return stdout.trim();
}

beforeAll(() => {
  // Pack a copy without scripts, because `prepare` would rebuild the programs under the other tests.
  const copy = join(project, 'checkout');
  const manifest = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8')) as {
    files: string[];
  };
  for (const name of manifest.files)
    cpSync(join(ROOT, name), join(copy, name), { recursive: true });
  writeFileSync(join(copy, 'package.json'), JSON.stringify({ ...manifest, scripts: {} }));
  const tarball = runOrThrow(
    copy,
    'npm',
    'pack',
    '--silent',
    '--offline',
    '--cache',
    join(project, 'cache'),
  );
  const installed = join(project, 'node_modules/dmiod');
  mkdirSync(installed, { recursive: true });
  runOrThrow(installed, 'tar', '-xzf', join(copy, tarball), '--strip-components=1');
});

describe('the dm-io example in README.md', () => {
  it('prints the documented output and writes the files', () => {
    writeFileSync(join(project, 'example.mjs'), program);
    const result = runSync(project, process.execPath, 'example.mjs');
    expect(result).toEqual({ code: 0, stdout: output, stderr: '' });
    const written = readFileSync(join(project, 'disk2.img')).subarray(1024 * 512, 1032 * 512);
    expect(written).toEqual(Buffer.alloc(4096, 0xab));
    expect(readFileSync(join(project, 'disk1.img')).equals(Buffer.alloc(32768))).toBe(true);
  });

  it('compiles as strict TypeScript, in which a wrong argument is an error', () => {
    writeFileSync(join(project, 'example.mts'), `${program}// @ts-expect-error\nopenDevice(1);\n`);
    const tsc = join(ROOT, 'node_modules/@typescript/native/bin/tsc');
    const options = ['--noEmit', '--strict', '--module', 'nodenext', '--ignoreConfig'];
    expect(runSync(project, tsc, ...options, 'example.mts')).toEqual({
      code: 0,
      stdout: '',
      stderr: '',
    });
  });
});
