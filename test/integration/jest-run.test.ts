/*
 * Tests the project's Jest setup: the reporter that prints the closing line `N passed, N failed, N
 * skipped`, and the environment that removes temporary directories and skips tests.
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
  testResults: [],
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
    expect(summarizeRun({ ...NO_RESULTS, ...results })).toEqual({ lines: [line], ok });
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
   * project's reporter and environment. Returns the reporter's lines at the end of the output, and
   * the exit code.
   */
  function runJest(
    files: Record<string, string>,
    env: NodeJS.ProcessEnv = {},
  ): { summary: string | undefined; status: number | null } {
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
      {
        cwd: dir,
        encoding: 'utf8',
        env: { ...process.env, TMPDIR: dir, DMIOD_TEST_NO_SKIPS: '', ...env },
      },
    );
    return { summary: /((?:(?:Skipped|The run fails).*\n)*.*)\n$/.exec(stdout)?.[1], status };
  }

  it('counts passed, failed and skipped tests and a file that does not load, and fails', () => {
    const files = {
      'some.test.js': 'it("a",()=>{}); it("b",()=>{throw Error("x")}); it["skip"]("c",()=>{});',
      'broken.test.js': 'import "./absent.js"; it("never",()=>{});',
    };
    expect(runJest(files)).toEqual({
      summary: 'Skipped 1: disabled or not selected\n1 passed, 2 failed, 1 skipped',
      status: 1,
    });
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
    expect(runJest(files)).toEqual({ summary: '2 passed, 0 failed, 0 skipped', status: 0 });
    const path = readFileSync(join(dir, 'path'), 'utf8');
    expect(dirname(path)).toBe(dir);
    expect(existsSync(path)).toBe(false);
  });

  describe('with a missing capability', () => {
    const files = {
      'block.test.js': `
        it('runs', () => {});
        describe('block', () => {
          TEST_SKIP_BLOCK('no disk');
          beforeAll(() => process.exit(9));
          afterAll(() => process.exit(9));
          it('a', () => process.exit(9));
          describe('nested', () => it('b', () => process.exit(9)));
        });`,
      'file.test.js': `TEST_SKIP_BLOCK('no tape'); it('c', () => process.exit(9));`,
    };

    it('skips the tests and hooks of a block or a file, and lists the reasons', () => {
      const summary = 'Skipped 2: no disk\nSkipped 1: no tape\n1 passed, 0 failed, 3 skipped';
      expect(runJest(files)).toEqual({ summary, status: 0 });
    });

    it('fails if skips are forbidden', () => {
      const { summary, status } = runJest(files, { DMIOD_TEST_NO_SKIPS: '1' });
      expect(summary).toMatch(/forbids skips\.\n1 passed, 0 failed, 3 skipped$/);
      expect(status).toBe(1);
    });
  });

  it('fails when no test was found', () => {
    expect(runJest({})).toEqual({ summary: '0 passed, 0 failed, 0 skipped', status: 1 });
  });
});
