/** `npm run test:fuzz -- [--end server|client|both] [--seed N] [--bytes B] [--mutants]`: README.md says what is judged. */
import { parseArgs } from 'node:util';

import { parseSize } from '../../core/base/units.ts';
import { ENDS, playSeed, type End } from './targets.ts';
import { Tally } from './finding.ts';
import { huntMutants } from './mutants.ts';

const USAGE = `usage: npm run test:fuzz -- [--end server|client|both] [--seed N] [--bytes B]   seeds from N on, until an end was given B bytes
       npm run test:fuzz -- --mutants                                              planted bugs, and the seed that finds each
example: npm run test:fuzz -- --seed 1 --bytes 24M`;

/** How many stories have found something. */
function play(end: End, first: number, bytes: number): number {
  const tally = new Tally();
  const startedMs = performance.now();
  let failed = 0;
  let seed = first;
  for (let saidMs = 0; tally.bytes < bytes; seed += 1) {
    // A story takes milliseconds: where nothing more is said, one after this seed never ends.
    if (performance.now() - saidMs > 1000) {
      saidMs = performance.now();
      console.error(`${end} seed ${seed}`);
    }
    const failure = playSeed(end, seed, tally);
    if (failure === null) continue;
    failed += 1;
    console.log(`${end} seed ${seed} failed: ${failure.stack ?? failure.message}`);
  }
  const seconds = (performance.now() - startedMs) / 1000;
  console.log(
    `${end}: seeds ${first} to ${seed - 1}, ${tally.bytes} bytes on ${tally.streams} connections, ` +
      `${failed} failed, ${seconds.toFixed(1)} s`,
  );
  for (const [place, count] of [...tally.places].sort(([a], [b]) => (a < b ? -1 : 1))) {
    console.log(`  ${String(count).padStart(8)} ${place}`);
  }
  return failed;
}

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
  const ends = ENDS.filter((end) => values.end === 'both' || values.end === end);
  const [seed, bytes] = [Number(values.seed), parseSize(values.bytes)];
  if (values.help || ends.length === 0 || !Number.isSafeInteger(seed) || bytes === undefined) {
    console.log(USAGE);
    return values.help ? 0 : 2;
  }
  if (values.mutants) return huntMutants(ends) === 0 ? 0 : 1;
  const failed = ends.map((end) => play(end, seed, bytes));
  return failed.every((count) => count === 0) ? 0 : 1;
}

process.exitCode = main();
