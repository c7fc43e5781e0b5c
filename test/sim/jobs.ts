// Seeds played by several processes. Every seed is a story of its own, so who plays it changes nothing.
import { fork } from 'node:child_process';
import { once } from 'node:events';
import { fileURLToPath } from 'node:url';
import { V8_FLAGS } from './runner/v8-flags.ts';
import type { KindName } from './runner/kinds.ts';

export interface SeedBatch {
  readonly kind: KindName | 'mix';
  readonly firstSeed: number;
  readonly count: number;
  /** No seed is begun later, by the clock of Date.now(). */
  readonly deadlineMs: number;
  /** Processes. */
  readonly jobs: number;
}

/** What is wrong with a seed; null: nothing. */
export type SeedCallback = (seed: number, failure: string | null) => void;

const WORKER_PATH = fileURLToPath(new URL('seed-worker.js', import.meta.url));
/** A process has so many seeds, so that none can grow for ever. */
const SEEDS_PER_WORKER = 10_000;
/** A seed takes milliseconds: a process that says nothing for so long hangs. */
const HANG_TIMEOUT_SECONDS = 900;

/** Each process has every `jobs`-th seed. */
export async function runInWorkers(batch: SeedBatch, onResult: SeedCallback): Promise<void> {
  const { firstSeed, jobs } = batch;
  await Promise.all(
    Array.from({ length: jobs }, (_, i) => runWorkerSeeds(batch, firstSeed + i, onResult)),
  );
}

/** Where a process dies or hangs, the seed that it was at has failed, and another one goes on behind it. */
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
    // The last message may come behind the exit.
    await Promise.all([once(worker, 'exit'), once(worker, 'disconnect')]);
    clearInterval(watchdog);
    const { exitCode, signalCode } = worker;
    if (exitCode === 0) continue;
    onResult(seed, `its process died or hung (${signalCode ?? String(exitCode)})`);
    seed += step;
  }
}
