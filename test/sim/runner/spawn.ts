// How the tests play the simulator: in a process of its own, run as v8-flags.ts says.
import { spawnSync } from 'node:child_process';
import { join } from 'node:path';
import { ROOT } from '../../support/root.ts';
import { FAST } from './v8-flags.ts';

/** Against what never ends, not a measure of speed. */
export const PATIENCE_MS = 1_800_000;

export function sim(...args: readonly string[]): { status: number | null; stdout: string } {
  const main = join(ROOT, 'dist/test/sim/main.js');
  return spawnSync(process.execPath, [...FAST, main, ...args], {
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'inherit'],
  });
}
