// How the tests play the simulator: in a process of its own, run as v8-flags.ts says.
import { spawnSync } from 'node:child_process';
import { join } from 'node:path';
import { ROOT } from '../../support/root.ts';
import { V8_FLAGS } from './v8-flags.ts';

/** Against what never ends, not a measure of speed. */
export const SIM_TIMEOUT_MS = 1_800_000;

export function runSimCli(...args: readonly string[]): { status: number | null; stdout: string } {
  const mainPath = join(ROOT, 'dist/test/sim/main.js');
  return spawnSync(process.execPath, [...V8_FLAGS, mainPath, ...args], {
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'inherit'],
  });
}
