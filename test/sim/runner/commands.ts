// Implements the commands of the simulator's command line (../main.ts): running one seed, running
// many seeds, and minimizing a failing seed. A kind is a family of scenarios (kinds.ts), and a seed
// selects one reproducible run of that kind. A "step" is one decision of a random run, such as a
// request, a fault or a crash. Minimizing removes the steps that a failure does not need.
import { runInWorkers, type SeedBatch } from '../jobs.ts';
import { SCENARIO_KINDS, resolveKind, type KindName } from './kinds.ts';
import { minimize, replaySteps } from './minimize.ts';
import type { SimOptions } from '../harness/options.ts';
import type { Trace } from '../harness/simulation.ts';

/** Interval between the progress lines of a long run. */
const PROGRESS_INTERVAL_MS = 60_000;

const toConsole: Trace = (line) => {
  console.log(line);
};

/** Returns the shell command that runs this seed again. */
function formatReplayCommand(kind: KindName, seed: number): string {
  return `npm run soak -- sim --kind ${kind} --seed ${seed}`;
}

/**
 * Runs one seed and prints its result. Also prints the generated options if the kind has any and,
 * with `trace`, a log of the run. Returns 1 if the seed failed, and 0 otherwise.
 */
export function runSingleSeed(seed: number, kind: KindName, trace: boolean): number {
  const { genOptions, run } = SCENARIO_KINDS[kind];
  if (genOptions !== null) console.log(JSON.stringify(genOptions(seed)));
  const { failure } = run(seed, trace ? toConsole : null);
  if (failure === null) {
    console.log(`${kind} seed ${seed}: passed`);
    return 0;
  }
  console.log(`${kind} seed ${seed} failed: ${failure.message}`);
  if (failure.checker === 'exception') console.log(failure.stack);
  return 1;
}

/**
 * Runs a batch of seeds in worker processes, and prints each failure as soon as it occurs, with the
 * command that replays it. Also prints a progress line every minute and a final summary. Returns
 * the number of failed seeds.
 */
export async function runSeedBatch(batch: SeedBatch): Promise<number> {
  const startedMs = performance.now();
  let completed = 0;
  let failed = 0;
  const formatSummary = (): string => {
    const seconds = (performance.now() - startedMs) / 1000;
    const rate = `${seconds.toFixed(1)} s, ${(completed / seconds).toFixed(1)} seeds/s`;
    return `${completed} seeds, ${failed} failed, ${rate}`;
  };
  const progress = setInterval(() => console.log(`... ${formatSummary()}`), PROGRESS_INTERVAL_MS);
  await runInWorkers(batch, (seed, failure) => {
    completed += 1;
    if (failure === null) return;
    failed += 1;
    const kind = resolveKind(batch.kind, seed);
    console.log(`${kind} seed ${seed} failed: ${failure}\n  ${formatReplayCommand(kind, seed)}`);
  });
  clearInterval(progress);
  console.log(formatSummary());
  return failed;
}

/**
 * Prints a minimized run that violates the same invariant as the seed, and the command that replays
 * that run. Returns 1 if the seed fails, and 0 otherwise.
 */
export function runMinimize(seed: number, kind: KindName): number {
  const options = genKindOptions(seed, kind);
  const minimized = minimize(options);
  if (minimized === null) {
    console.log(`${kind} seed ${seed} does not fail`);
    return 0;
  }
  const { keptSteps, totalSteps, failure } = minimized;
  replaySteps(options, keptSteps, (line) => {
    // Omit the I/O on individual legs, which `--trace` shows.
    if (!line.includes('   leg ')) console.log(line);
  });
  console.log(`${failure.message}\n${keptSteps.length} of ${totalSteps} steps are left:`);
  console.log(`${formatReplayCommand(kind, seed)} --keep ${keptSteps.join()} --trace`);
  return 1;
}

/**
 * Replays only the steps in `keep`, the comma-separated list that `--minimize` printed. Returns 1
 * if the run failed, and 0 otherwise.
 */
export function runKeptSteps(seed: number, kind: KindName, keep: string, trace: boolean): number {
  const options = genKindOptions(seed, kind);
  const failure = replaySteps(options, keep.split(','), trace ? toConsole : null);
  console.log(failure === null ? 'passed' : `failed: ${failure.message}`);
  return failure === null ? 0 : 1;
}

/**
 * Returns the options of a seed. Throws for a kind that has its own scenario code, because such a
 * kind does not record its steps and so cannot be minimized.
 */
function genKindOptions(seed: number, kind: KindName): SimOptions {
  const { genOptions } = SCENARIO_KINDS[kind];
  if (genOptions === null)
    throw new Error(`cannot minimize a seed of ${kind}, because its scenario is scripted`);
  return genOptions(seed);
}
