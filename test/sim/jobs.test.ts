// Tests jobs.ts, which distributes simulator seeds over worker processes, by killing one of two
// workers.
import { readFileSync } from 'node:fs';
import { SIM_TIMEOUT_MS } from './runner/spawn.ts';
import { runInWorkers } from './jobs.ts';

it(
  'reports each seed once, and fails the seed at which a worker dies',
  async () => {
    const completedSeeds: number[] = [];
    const failures: string[] = [];
    const batch = {
      kind: 'scrub',
      firstSeed: 1,
      count: 10,
      deadlineMs: Infinity,
      jobs: 2,
    } as const;
    const running = runInWorkers(batch, (seed, failure) => {
      completedSeeds.push(seed);
      if (failure !== null) failures.push(failure);
    });
    // Kill the worker immediately, because it may have run all its seeds by the time that its first
    // result arrives.
    const { pid } = process;
    const children = readFileSync(`/proc/${pid}/task/${pid}/children`, 'utf8').trim().split(' ');
    process.kill(Number(children.at(-1)), 'SIGKILL');
    await running;
    expect(completedSeeds.sort((a, b) => a - b)).toEqual(
      Array.from({ length: 10 }, (_, i) => i + 1),
    );
    expect(failures).toEqual(['the worker process died or hung (SIGKILL)']);
  },
  SIM_TIMEOUT_MS,
);
