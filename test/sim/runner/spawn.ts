// Lets Jest tests run the simulator's command line in a child process, with the V8 flags from
// v8-flags.ts.
import { spawnSync } from 'node:child_process';
import { join } from 'node:path';
import { ROOT } from '../../support/root.ts';
import { V8_FLAGS } from './v8-flags.ts';

/**
 * Test timeout for simulator runs. The timeout only catches hangs, and is not a performance target.
 */
export const SIM_TIMEOUT_MS = 1_800_000;

/**
 * Runs ../main.ts to completion, and returns its exit status (null after a signal) and standard
 * output. Standard error is passed through.
 */
export function runSimCli(...args: readonly string[]): { status: number | null; stdout: string } {
  const mainPath = join(ROOT, 'dist/test/sim/main.js');
  return spawnSync(process.execPath, [...V8_FLAGS, mainPath, ...args], {
    // Jest's timeout cannot interrupt a synchronous call.
    timeout: SIM_TIMEOUT_MS,
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'inherit'],
  });
}
