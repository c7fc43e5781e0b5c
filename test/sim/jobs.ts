// Runs simulator seeds in parallel worker processes (seed-worker.ts). Seeds are independent of each
// other, so the results do not depend on how the seeds are distributed. A seed selects one
// reproducible run from a family of scenarios, called a kind. With `mix`, the seed also selects the
// kind.
import { fork } from 'node:child_process';
import { once } from 'node:events';
import { fileURLToPath } from 'node:url';
import { V8_FLAGS } from './runner/v8-flags.ts';
import type { KindName } from './runner/kinds.ts';

/** A range of consecutive seeds of one scenario kind. `count` may be Infinity. */
export interface SeedBatch {
  readonly kind: KindName | 'mix';
  readonly firstSeed: number;
  readonly count: number;
  /** No seed starts after this time, which is on the clock of `Date.now()`. */
  readonly deadlineMs: number;
  /** The number of worker processes that run at once. */
  readonly jobs: number;
}

/** Receives the result of a seed: the failure message, or null if the seed passed. */
export type SeedCallback = (seed: number, failure: string | null) => void;

const WORKER_PATH = fileURLToPath(new URL('seed-worker.js', import.meta.url));
/** A worker is replaced after this many seeds, so that its memory cannot grow without bound. */
const SEEDS_PER_WORKER = 10_000;
/**
 * A worker that reports nothing for this long is killed as hung. A seed normally takes
 * milliseconds.
 */
const HANG_TIMEOUT_SECONDS = 900;

/** Runs the batch and calls `onResult` for each seed. Each worker takes every `jobs`-th seed. */
export async function runInWorkers(batch: SeedBatch, onResult: SeedCallback): Promise<void> {
  const { firstSeed, jobs } = batch;
  await Promise.all(
    Array.from({ length: jobs }, (_, i) => runWorkerSeeds(batch, firstSeed + i, onResult)),
  );
}

/**
 * Runs every `jobs`-th seed from `startSeed` on, in one worker at a time. If a worker dies or
 * hangs, its current seed is reported as failed, and a new worker continues with the next seed.
 */
async function runWorkerSeeds(
  batch: SeedBatch,
  startSeed: number,
  onResult: SeedCallback,
): Promise<void> {
  const { kind, firstSeed, count, deadlineMs, jobs: step } = batch;
  let seed = startSeed;
  while (seed < firstSeed + count && Date.now() < deadlineMs) {
    const end = Math.min(firstSeed + count, seed + step * SEEDS_PER_WORKER);
    const args = [kind, seed, step, end, deadlineMs].map(String);
    const worker = fork(WORKER_PATH, args, { execArgv: [...V8_FLAGS, '--enable-source-maps'] });
    let silentSeconds = 0;
    const watchdog = setInterval(() => {
      silentSeconds += 1;
      if (silentSeconds > HANG_TIMEOUT_SECONDS) worker.kill('SIGKILL');
    }, 1000);
    worker.on('message', ([completedSeed, failure]: [number, string | null]) => {
      silentSeconds = 0;
      seed = completedSeed + step;
      onResult(completedSeed, failure);
    });
    // Wait for the IPC channel to close too, because the last message can arrive after the exit
    // event.
    await Promise.all([once(worker, 'exit'), once(worker, 'disconnect')]);
    clearInterval(watchdog);
    const { exitCode, signalCode } = worker;
    if (exitCode === 0) continue;
    onResult(seed, `the worker process died or hung (${signalCode ?? String(exitCode)})`);
    seed += step;
  }
}
