/*
 * Tests the project's Jest setup: the reporter that prints the closing line `N passed, N failed, N
 * skipped`, and the environment that removes temporary directories.
 */

import { spawnSync } from 'node:child_process';
import { existsSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { summarizeRun } from '../support/closing-line-reporter.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const NO_RESULTS = {
  numPassedTests: 0,
  numFailedTests: 0,
  numPendingTests: 0,
  numTodoTests: 0,
  numRuntimeErrorTestSuites: 0,
};

describe('the closing line', () => {
  it.each([
    [{ numPassedTests: 3 }, '3 passed, 0 failed, 0 skipped', true],
    [{ numPassedTests: 3, numFailedTests: 1 }, '3 passed, 1 failed, 0 skipped', false],
    [{ numPassedTests: 3, numRuntimeErrorTestSuites: 2 }, '3 passed, 2 failed, 0 skipped', false],
    [
      { numPassedTests: 1, numPendingTests: 1, numTodoTests: 1 },
      '1 passed, 0 failed, 2 skipped',
      true,
    ],
    [{ numPendingTests: 1 }, '0 passed, 0 failed, 1 skipped', false],
    [{}, '0 passed, 0 failed, 0 skipped', false],
  ])('%j gives "%s"', (results, line, ok) => {
    expect(summarizeRun({ ...NO_RESULTS, ...results })).toEqual({ line, ok });
  });
});

// These tests run Jest as a child process on generated test files, and check what CI would see.
describe('a run of Jest', () => {
  let dir = '';
  beforeEach(() => {
    dir = createTempDir();
    writeFileSync(join(dir, 'package.json'), '{"type":"module"}');
  });

  /**
   * Writes `files` (name to content) into the test's directory, and runs Jest there with the
   * project's reporter and environment. Returns the last line of the output and the exit code.
   */
  function runJest(files: Record<string, string>): {
    lastLine: string | undefined;
    status: number | null;
  } {
    for (const [name, text] of Object.entries(files)) writeFileSync(join(dir, name), text);
    const config = {
      rootDir: dir,
      transform: {},
      testEnvironment: join(ROOT, 'dist/test/support/environment.js'),
      passWithNoTests: true,
      cache: false,
      reporters: ['default', join(ROOT, 'dist/test/support/closing-line-reporter.js')],
    };
    const jest = join(ROOT, 'node_modules/jest/bin/jest.js');
    // Merge stderr into stdout, because the closing line must come last in the combined output.
    const { stdout, status } = spawnSync(
      'sh',
      ['-c', 'exec node "$0" --runInBand --config "$1" 2>&1', jest, JSON.stringify(config)],
      { cwd: dir, encoding: 'utf8', env: { ...process.env, TMPDIR: dir } },
    );
    expect(stdout.endsWith('\n')).toBe(true);
    return { lastLine: stdout.split('\n').at(-2), status };
  }

  it('counts passed, failed and skipped tests and a file that does not load, and fails', () => {
    const files = {
      'some.test.js': 'it("a",()=>{}); it("b",()=>{throw Error("x")}); it["skip"]("c",()=>{});',
      'broken.test.js': 'import "./absent.js"; it("never",()=>{});',
    };
    expect(runJest(files)).toEqual({ lastLine: '1 passed, 2 failed, 1 skipped', status: 1 });
  });

  it('exits with 0 after the closing line, and removes temporary directories after the last hook', () => {
    // The afterAll hook proves that the directory still exists. The timer keeps the process alive,
    // so that Jest prints its "did not exit" warning after the results. The closing line must
    // follow even that warning.
    const files = {
      'some.test.js': `
        import { writeFileSync } from 'node:fs';
        import { createTempDir } from ${JSON.stringify(join(ROOT, 'dist/test/support/util/temp-dir.js'))};
        const path = createTempDir();
        afterAll(() => writeFileSync(path + '/late', ''));
        it('a', () => writeFileSync(path + '/../path', path));
        it('b', () => void setTimeout(() => {}, 2500));`,
    };
    expect(runJest(files)).toEqual({ lastLine: '2 passed, 0 failed, 0 skipped', status: 0 });
    const path = readFileSync(join(dir, 'path'), 'utf8');
    expect(dirname(path)).toBe(dir);
    expect(existsSync(path)).toBe(false);
  });

  it('fails when no test was found', () => {
    expect(runJest({})).toEqual({ lastLine: '0 passed, 0 failed, 0 skipped', status: 1 });
  });
});
