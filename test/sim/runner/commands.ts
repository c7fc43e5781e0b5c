// Seeds as the command line plays them: one, a swarm, a night; a failing one made smaller.
import { playByMany, type Run } from '../jobs.ts';
import { KINDS, kindOf, type KindName } from './kinds.ts';
import { minimize, replaySmallest } from './minimize.ts';
import type { SimOptions } from '../harness/options.ts';
import type { Trace } from '../harness/simulation.ts';

/** How often a long run says how far it is. */
const PROGRESS_MS = 60_000;

const toConsole: Trace = (line) => {
  console.log(line);
};

/** The command that plays this seed again. */
function again(kind: KindName, seed: number): string {
  return `npm run test:sim -- --kind ${kind} --seed ${seed}`;
}

/** One seed, with all that it drew, and on demand all that happened. */
export function playOne(seed: number, kind: KindName, trace: boolean): number {
  const { draw, play } = KINDS[kind];
  if (draw !== null) console.log(JSON.stringify(draw(seed)));
  const { failure } = play(seed, trace ? toConsole : null);
  if (failure === null) {
    console.log(`${kind} seed ${seed}: well`);
    return 0;
  }
  console.log(`${kind} seed ${seed} failed: ${failure.message}`);
  if (failure.checker === 'exception') console.log(failure.stack);
  return 1;
}

/** Plays them all, and names at once each that fails. Returns how many did. */
export async function playSeeds(run: Run): Promise<number> {
  const startedMs = performance.now();
  let played = 0;
  let failed = 0;
  const sum = (): string => {
    const seconds = (performance.now() - startedMs) / 1000;
    const pace = `${seconds.toFixed(1)} s, ${(played / seconds).toFixed(1)} seeds/s`;
    return `${played} seeds, ${failed} failed, ${pace}`;
  };
  const progress = setInterval(() => console.log(`... ${sum()}`), PROGRESS_MS);
  await playByMany(run, (seed, failure) => {
    played += 1;
    if (failure === null) return;
    failed += 1;
    const kind = kindOf(run.kind, seed);
    console.log(`${kind} seed ${seed} failed: ${failure}\n  ${again(kind, seed)}`);
  });
  clearInterval(progress);
  console.log(sum());
  return failed;
}

/** Prints the smallest story that still breaks the same law, and how to play it. */
export function playMinimized(seed: number, kind: KindName): number {
  const options = optionsOf(seed, kind);
  const smallest = minimize(options);
  if (smallest === null) {
    console.log(`${kind} seed ${seed} does not fail`);
    return 0;
  }
  const { keep, steps, failure } = smallest;
  replaySmallest(options, keep, (line) => {
    // What the legs were sent is for --trace.
    if (!line.includes('   leg ')) console.log(line);
  });
  console.log(`${failure.message}\n${keep.length} of ${steps} steps are left:`);
  console.log(`${again(kind, seed)} --keep ${keep.join()} --trace`);
  return 1;
}

/** What `--minimize` has printed. */
export function playKept(seed: number, kind: KindName, keep: string, trace: boolean): number {
  const options = optionsOf(seed, kind);
  const failure = replaySmallest(options, keep.split(','), trace ? toConsole : null);
  console.log(failure === null ? 'well' : `failed: ${failure.message}`);
  return failure === null ? 0 : 1;
}

function optionsOf(seed: number, kind: KindName): SimOptions {
  const { draw } = KINDS[kind];
  if (draw === null) throw new Error(`a seed of ${kind} is one story: nothing to leave out`);
  return draw(seed);
}
