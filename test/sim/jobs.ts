// Seeds played by several processes. Every seed is a story of its own, so who plays it changes nothing.
import { fork } from 'node:child_process';
import { once } from 'node:events';
import { fileURLToPath } from 'node:url';
import { FAST } from './runner/v8-flags.ts';
import type { KindName } from './runner/kinds.ts';

export interface Run {
  readonly kind: KindName | 'mix';
  readonly first: number;
  readonly count: number;
  /** No seed is begun later, by the clock of Date.now(). */
  readonly untilMs: number;
  /** Processes. */
  readonly jobs: number;
}

/** What is wrong with a seed; null: nothing. */
export type Note = (seed: number, failure: string | null) => void;

const WORKER = fileURLToPath(new URL('seed-worker.js', import.meta.url));
/** A process has so many seeds, so that none can grow for ever. */
const SEEDS_OF_ONE = 10_000;
/** A seed takes milliseconds: a process that says nothing for so long hangs. */
const HANGS_SECONDS = 900;

/** Each process has every `jobs`-th seed. */
export async function playByMany(run: Run, note: Note): Promise<void> {
  const { first, jobs } = run;
  await Promise.all(Array.from({ length: jobs }, (_, i) => playEvery(run, first + i, note)));
}

/** Where a process dies or hangs, the seed that it was at has failed, and another one goes on behind it. */
async function playEvery(run: Run, from: number, note: Note): Promise<void> {
  const { kind, first, count, untilMs, jobs: step } = run;
  let seed = from;
  while (seed < first + count && Date.now() < untilMs) {
    const end = Math.min(first + count, seed + step * SEEDS_OF_ONE);
    const args = [kind, seed, step, end, untilMs].map(String);
    const worker = fork(WORKER, args, { execArgv: [...FAST, '--enable-source-maps'] });
    let silentSeconds = 0;
    const watchdog = setInterval(() => {
      silentSeconds += 1;
      if (silentSeconds > HANGS_SECONDS) worker.kill('SIGKILL');
    }, 1000);
    worker.on('message', ([played, failure]: [number, string | null]) => {
      silentSeconds = 0;
      seed = played + step;
      note(played, failure);
    });
    // The last message may come behind the exit.
    await Promise.all([once(worker, 'exit'), once(worker, 'disconnect')]);
    clearInterval(watchdog);
    const { exitCode, signalCode } = worker;
    if (exitCode === 0) continue;
    note(seed, `its process died or hung (${signalCode ?? String(exitCode)})`);
    seed += step;
  }
}
