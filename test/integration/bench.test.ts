// The benchmark as a user starts it: one cell for a fraction of a second. What it measured is not asked
// here, only that it measured, said so, and left nothing behind.
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../support/root.ts';
import { runBeside, type Ran } from '../support/process/run.ts';

const BENCH = join(ROOT, 'dist/test/bench/main.js');
/** Beside the other generated files: the benchmark refuses a tmpfs, which /tmp may be. */
const VAR = join(ROOT, 'var');

let folder = '';
beforeEach(() => {
  mkdirSync(VAR, { recursive: true });
  folder = mkdtempSync(join(VAR, 'bench-test-'));
});
afterEach(() => rmSync(folder, { recursive: true, force: true }));

function bench(...args: readonly string[]): Promise<Ran> {
  const command = [process.execPath, BENCH, '--dir', folder, '--size', '16M', ...args];
  return runBeside(ROOT, 'env', `TMPDIR=${folder}`, ...command);
}

/** Processes whose command line names the test's folder. */
function left(): readonly string[] {
  return readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name) && Number(name) !== process.pid)
    .map((pid) => {
      try {
        return readFileSync(`/proc/${pid}/cmdline`, 'utf8').replaceAll('\0', ' ');
      } catch {
        return '';
      }
    })
    .filter((command) => command.includes(folder));
}

it('measures and prints rows of each kind, writes them down, and leaves nothing behind', async () => {
  const json = join(folder, 'out.json');
  const rows = ['randrw-4k-d32', 'randwrite-4k-d1-fua', 'memory-c64', 'control-stats-dmiod-node'];
  const only = ['--only', `^(${rows.join('|')})$`, '--servers', 'nbdkit,dmiod-node'];
  const brief = ['--rounds', '1', '--seconds', '0.2', '--json', json];
  const { code, stdout, stderr } = await bench(...only, ...brief);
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
  expect(readdirSync(folder)).toEqual(['out.json']);
  expect(left()).toEqual([]);
});

it('measures two builds side by side, and says how sure it is', async () => {
  const before = ['--before', join(ROOT, 'dist'), '--only', '^randread-4k-d32$'];
  const { code, stdout } = await bench(...before, '--rounds', '2', '--seconds', '0.8');
  expect({ code, stdout }).toMatchObject({ code: 0 });
  expect(stdout).toMatch(
    /\| randread-4k-d32 \| kIOPS \|( +[\d.]+ \|){2} +[\d.]+x \([\d.]+ to [\d.]+\) \|/,
  );
  expect(left()).toEqual([]);
});
