/*
 * The command line of the NBD fuzzer (`npm run soak -- fuzz`). README.md lists the properties that it
 * checks.
 */

import { parseArgs } from 'node:util';

import { parseSize } from '../../../core/base/units.ts';
import { FUZZ_TARGETS, runFuzzSeed, type FuzzTarget } from './targets.ts';
import { FuzzStats } from './finding.ts';
import { runFuzzMutants } from './mutants.ts';

const USAGE = `usage: npm run soak -- fuzz [--end server|client|both] [--seed N] [--bytes B]   seeds from N on, until each target has received B bytes
       npm run soak -- fuzz --mutants                                              list the injected bugs and the seed that detects each
example: npm run soak -- fuzz --seed 1 --bytes 24M`;

/**
 * Runs seeds from `firstSeed` on until the target (the NBD server or client) has received `bytes`
 * bytes, and prints the coverage. Returns the number of failed seeds.
 */
function runFuzzer(target: FuzzTarget, firstSeed: number, bytes: number): number {
  const stats = new FuzzStats();
  const startedMs = performance.now();
  let failed = 0;
  let seed = firstSeed;
  for (let lastProgressMs = 0; stats.bytes < bytes; seed += 1) {
    // Print progress every second. A seed takes milliseconds, so if the output stops, this seed or
    // one shortly after it hangs.
    if (performance.now() - lastProgressMs > 1000) {
      lastProgressMs = performance.now();
      console.error(`${target} seed ${seed}`);
    }
    const failure = runFuzzSeed(target, seed, stats);
    if (failure === null) continue;
    failed += 1;
    console.log(`${target} seed ${seed} failed: ${failure.stack ?? failure.message}`);
  }
  const seconds = (performance.now() - startedMs) / 1000;
  console.log(
    `${target}: seeds ${firstSeed} to ${seed - 1}, ${stats.bytes} bytes on ${stats.streams} connections, ` +
      `${failed} failed, ${seconds.toFixed(1)} s`,
  );
  for (const [label, count] of [...stats.coverage].sort(([a], [b]) => (a < b ? -1 : 1))) {
    console.log(`  ${String(count).padStart(8)} ${label}`);
  }
  return failed;
}

/**
 * Fuzzes the selected targets, or with `--mutants` checks that the fuzzer detects deliberately
 * injected bugs. Returns the exit code: 0 for success, 1 if a seed failed or a bug went undetected,
 * and 2 for a usage error.
 */
function main(): number {
  const { values } = parseArgs({
    options: {
      end: { type: 'string', default: 'both' },
      seed: { type: 'string', default: '1' },
      bytes: { type: 'string', default: '1M' },
      mutants: { type: 'boolean', default: false },
      help: { type: 'boolean', default: false },
    },
  });
  const targets = FUZZ_TARGETS.filter((target) => values.end === 'both' || values.end === target);
  const [seed, bytes] = [Number(values.seed), parseSize(values.bytes)];
  if (values.help || targets.length === 0 || !Number.isSafeInteger(seed) || bytes === undefined) {
    console.log(USAGE);
    return values.help ? 0 : 2;
  }
  if (values.mutants) return runFuzzMutants(targets) === 0 ? 0 : 1;
  const failed = targets.map((target) => runFuzzer(target, seed, bytes));
  return failed.every((count) => count === 0) ? 0 : 1;
}

process.exitCode = main();
