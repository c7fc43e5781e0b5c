// Seeds played by several processes.
import { readFileSync } from 'node:fs';
import { SIM_TIMEOUT_MS } from './runner/spawn.ts';
import { runInWorkers } from './jobs.ts';

it(
  'each seed is played once, and the one at which a process dies has failed',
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
    // At once: when we hear of its first seed it may have played its last.
    const { pid } = process;
    const children = readFileSync(`/proc/${pid}/task/${pid}/children`, 'utf8').trim().split(' ');
    process.kill(Number(children.at(-1)), 'SIGKILL');
    await running;
    expect(completedSeeds.sort((a, b) => a - b)).toEqual(
      Array.from({ length: 10 }, (_, i) => i + 1),
    );
    expect(failures).toEqual(['its process died or hung (SIGKILL)']);
  },
  SIM_TIMEOUT_MS,
);
