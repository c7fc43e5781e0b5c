// Smoke tests for the benchmark program in test/bench. Each cell (one workload on one server) runs
// for a fraction of a second. The tests ignore the measured values, and check only that results are
// reported and that no files or processes remain.
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { PUBLISHED, readResults, writeResults } from '../bench/publish/results.ts';
import { ROOT } from '../support/root.ts';
import { runAsync, type RunResult } from '../support/process/run.ts';

const BENCH = join(ROOT, 'dist/test/bench/main.js');
/**
 * The parent of the tests' directories. The benchmark refuses to run on tmpfs, and /tmp may be one.
 */
const VAR = join(ROOT, 'var');

let dir = '';
beforeEach(() => {
  mkdirSync(VAR, { recursive: true });
  dir = mkdtempSync(join(VAR, 'bench-test-'));
});
afterEach(() => rmSync(dir, { recursive: true, force: true }));

/**
 * Runs the benchmark with `args` and a size of 16 MiB. Its data and temporary files go to the
 * test's directory.
 */
function runBench(...args: readonly string[]): Promise<RunResult> {
  const command = [process.execPath, BENCH, '--dir', dir, '--size', '16M', ...args];
  return runAsync(ROOT, 'env', `TMPDIR=${dir}`, ...command);
}

/** Returns the command lines of other processes that mention the test's directory. */
function findLeftoverProcesses(): readonly string[] {
  return readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name) && Number(name) !== process.pid)
    .map((pid) => {
      try {
        return readFileSync(`/proc/${pid}/cmdline`, 'utf8').replaceAll('\0', ' ');
      } catch {
        return '';
      }
    })
    .filter((command) => command.includes(dir));
}

it('prints each kind of result row, saves the results as JSON, and leaves nothing behind', async () => {
  const json = join(dir, 'out.json');
  // A row is one line of the result table. In its name, d32 is the queue depth and c64 is the
  // number of connections.
  const rows = ['randrw-4k-d32', 'randwrite-4k-d1-fua', 'memory-c64', 'control-stats-dmiod-node'];
  const only = ['--only', `^(${rows.join('|')})$`, '--servers', 'nbdkit,dmiod-node'];
  const shortRunArgs = ['--rounds', '1', '--seconds', '0.2', '--json', json];
  const { code, stdout, stderr } = await runBench(...only, ...shortRunArgs);
  expect({ code, stderr }).toMatchObject({ code: 0 });

  expect(stdout).toMatch(/\| randrw-4k-d32 +\| kIOPS +\|( +[\d.]+ \|){2} +[\d.]+x \|/);
  expect(stdout).toMatch(/\| randrw-4k-d32 +\| nbdkit +\|( +[\d.]+ \|){6}/);
  expect(stdout).toMatch(/\| randwrite-4k-d1-fua +\| kIOPS +\|( +[\d.]+ \|){2}/);
  expect(stdout).toMatch(/\| memory-c64 +\| dmiod-node +\| MiB +\| +[\d.]+ \| +[\d.]+x \|/);
  expect(stdout).toMatch(/\| control-stats-dmiod-node +\| busy +\| [^|]+ \| +[\d.]+ \|/);
  expect(stdout).not.toContain('Failed cells');

  const cell = { failure: null, samples: [{ round: 1 }] };
  const [first] = (JSON.parse(readFileSync(json, 'utf8')) as { rows: readonly unknown[] }).rows;
  expect(first).toMatchObject({ row: { name: rows[0] }, outcome: { cells: [cell, cell] } });
  expect(readdirSync(dir)).toEqual(['out.json']);
  expect(findLeftoverProcesses()).toEqual([]);
});

it('compares the build with itself as the baseline, and prints a confidence interval', async () => {
  const baselineArgs = ['--before', join(ROOT, 'dist'), '--only', '^randread-4k-d32$'];
  const { code, stdout } = await runBench(...baselineArgs, '--rounds', '2', '--seconds', '0.8');
  expect({ code, stdout }).toMatchObject({ code: 0 });
  expect(stdout).toMatch(
    /\| randread-4k-d32 \| kIOPS \|( +[\d.]+ \|){2} +[\d.]+x \([\d.]+ to [\d.]+\) \|/,
  );
  expect(findLeftoverProcesses()).toEqual([]);
});

describe('bench:publish', () => {
  const runPublish = (json: string, section: string): Promise<RunResult> => {
    const program = [process.execPath, join(ROOT, 'dist/test/bench/publish/main.js')];
    const shortRunArgs = ['--rounds', '1', '--seconds', '0.1', '--size', '4M'];
    const args = ['--dir', dir, '--json', json, '--only', section, ...shortRunArgs];
    return runAsync(ROOT, 'env', `TMPDIR=${dir}`, ...program, ...args);
  };

  it('adds a section to the stored results, and leaves nothing behind', async () => {
    const json = join(dir, 'out.json');
    expect(await runPublish(json, 'resync')).toMatchObject({ code: 0 });
    const { resync } = readResults(json).sections;
    expect(resync?.workloads['scrub']?.['dmiod']).toEqual({ mibPerSecond: [expect.any(Number)] });

    expect(await runPublish(json, 'direct')).toMatchObject({ code: 0 });
    const { sections } = readResults(json);
    expect(sections.resync).toEqual(resync);
    expect(Object.keys(sections.direct?.workloads['commit'] ?? {})).toEqual([
      'dmiod',
      'qemu quorum',
    ]);
    expect(readdirSync(dir)).toEqual(['out.json']);
    expect(findLeftoverProcesses()).toEqual([]);
  });

  it('refuses to add a section to the results of another machine', async () => {
    const json = join(dir, 'out.json');
    const { environment, sections } = readResults(PUBLISHED.results);
    const foreign = { environment: { ...environment, cpu: 'another CPU' }, sections };
    writeResults(json, foreign);
    const { code, stderr } = await runPublish(json, 'resync');
    expect(stderr).toContain('comes from another machine');
    expect(code).toBe(1);
    expect(readResults(json)).toEqual(foreign);
  });
});
