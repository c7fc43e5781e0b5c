// Seeds as the command line plays them: one, a swarm, a night; a failing one made smaller.
import { runInWorkers, type SeedBatch } from '../jobs.ts';
import { SCENARIO_KINDS, resolveKind, type KindName } from './kinds.ts';
import { minimize, replaySteps } from './minimize.ts';
import type { SimOptions } from '../harness/options.ts';
import type { Trace } from '../harness/simulation.ts';

/** How often a long run says how far it is. */
const PROGRESS_INTERVAL_MS = 60_000;

const toConsole: Trace = (line) => {
  console.log(line);
};

/** The command that plays this seed again. */
function formatReplayCommand(kind: KindName, seed: number): string {
  return `npm run test:sim -- --kind ${kind} --seed ${seed}`;
}

/** One seed, with all that it drew, and on demand all that happened. */
export function runSingleSeed(seed: number, kind: KindName, trace: boolean): number {
  const { genOptions, run } = SCENARIO_KINDS[kind];
  if (genOptions !== null) console.log(JSON.stringify(genOptions(seed)));
  const { failure } = run(seed, trace ? toConsole : null);
  if (failure === null) {
    console.log(`${kind} seed ${seed}: well`);
    return 0;
  }
  console.log(`${kind} seed ${seed} failed: ${failure.message}`);
  if (failure.checker === 'exception') console.log(failure.stack);
  return 1;
}

/** Plays them all, and names at once each that fails. Returns how many did. */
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

/** Prints the smallest story that still breaks the same law, and how to play it. */
export function runMinimize(seed: number, kind: KindName): number {
  const options = genKindOptions(seed, kind);
  const minimized = minimize(options);
  if (minimized === null) {
    console.log(`${kind} seed ${seed} does not fail`);
    return 0;
  }
  const { keptSteps, totalSteps, failure } = minimized;
  replaySteps(options, keptSteps, (line) => {
    // What the legs were sent is for --trace.
    if (!line.includes('   leg ')) console.log(line);
  });
  console.log(`${failure.message}\n${keptSteps.length} of ${totalSteps} steps are left:`);
  console.log(`${formatReplayCommand(kind, seed)} --keep ${keptSteps.join()} --trace`);
  return 1;
}

/** What `--minimize` has printed. */
export function runKeptSteps(seed: number, kind: KindName, keep: string, trace: boolean): number {
  const options = genKindOptions(seed, kind);
  const failure = replaySteps(options, keep.split(','), trace ? toConsole : null);
  console.log(failure === null ? 'well' : `failed: ${failure.message}`);
  return failure === null ? 0 : 1;
}

function genKindOptions(seed: number, kind: KindName): SimOptions {
  const { genOptions } = SCENARIO_KINDS[kind];
  if (genOptions === null) throw new Error(`a seed of ${kind} is one story: nothing to leave out`);
  return genOptions(seed);
}
