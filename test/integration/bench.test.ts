// Smoke tests for the benchmark in test/bench. Each trial runs for a fraction of a second. The tests
// ignore the measured values, and check only that results are reported and that no files or
// processes remain.
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';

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

/** Runs the benchmark in its shortest form. Its data and temporary files go to the test's directory. */
function runBench(...args: readonly string[]): Promise<RunResult> {
  const shortRunArgs = ['--rounds', '1', '--seconds', '0.1', '--size', '4M'];
  const command = [process.execPath, BENCH, '--dir', dir, ...shortRunArgs, ...args];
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

it('prints dmiod beside the other servers, and leaves nothing behind', async () => {
  const { code, stdout, stderr } = await runBench('--workloads', 'random-write');
  expect({ code, stderr }).toMatchObject({ code: 0 });
  expect(stdout).toMatch(/\| +dmiod \| +qemu quorum \| +nbdkit \| +qemu-nbd \|/);
  expect(stdout).toMatch(/\| Random write \| IOPS \|( +[\d,.]+ ±0% \|){4} +[\d.]+x \|/);
  expect(readdirSync(dir)).toEqual([]);
  expect(findLeftoverProcesses()).toEqual([]);
});

describe('--before', () => {
  it('prints the ratios of two builds', async () => {
    const args = ['--before', join(ROOT, 'dist'), '--workloads', 'random-read,commit', 'pair'];
    const { code, stdout, stderr } = await runBench(...args, '--seconds', '0.4');
    expect({ code, stderr }).toMatchObject({ code: 0 });
    expect(stdout).toMatch(/\| random-read \| dmiod +\| IOPS +\|( +[\d,.]+ \|){2} +[\d.]+x \|/);
    expect(stdout).toMatch(/\| commit +\| dmiod +\| µs, p99 +\|( +[\d,.]+ \|){2} +[\d.]+x \|/);
    expect(findLeftoverProcesses()).toEqual([]);
  });

  it('runs the baseline from the given directory, and fails if it has no build', async () => {
    const { code, stderr } = await runBench('--before', dir);
    expect(stderr).toContain(`Cannot find module '${dir}/bin/dmiod.js'`);
    expect(code).toBe(1);
    expect(findLeftoverProcesses()).toEqual([]);
  });
});

it('prints one table for each named section', async () => {
  const { code, stdout, stderr } = await runBench('resync', 'cold');
  expect({ code, stderr }).toMatchObject({ code: 0 });
  expect(stdout).toMatch(/\| Scrub +\| MiB\/s +\|( +[\d,.]+ ±0% \|){2} +[\d.]+x \|/);
  expect(stdout).toMatch(/cold 1 TiB device \| IOPS \|( +[\d,.]+ ±0% \|){2} +[\d.]+x \|/);
});
