import { readdirSync, readFileSync } from 'node:fs';

import { median } from '../bench/stats.ts';
import { run } from '../support/process/run.ts';

/** What may not grow, and what growth is no leak: pages the allocator keeps, one more slab. */
const MOST = {
  'MiB of memory': (before: number) => before * 1.1 + 8,
  descriptors: (before: number) => before,
  threads: (before: number) => before,
} as const;
type Measure = keyof typeof MOST;
const MEASURES = Object.keys(MOST) as readonly Measure[];

/** Buffers of a first client, compiled code: what comes once. */
const WARM_UP = 0.1;
/** With fewer nothing can be said. */
const LEAST = 30;

/** Without the workers of io_uring: the kernel starts and ends them as legs are slow. */
function ownThreads(pid: number): number {
  const ran = run('/', 'ps', '-L', '-o', 'comm=', '-p', String(pid));
  return ran.stdout
    .trim()
    .split('\n')
    .filter((name) => !name.startsWith('iou-')).length;
}

/** What the kernel says of a daemon after each round, for as long as it is the same process. */
export class Samples {
  private pid = 0;
  private all: Readonly<Record<Measure, number>>[] = [];

  take(pid: number): void {
    if (pid !== this.pid) this.all = [];
    this.pid = pid;
    const status = readFileSync(`/proc/${pid}/status`, 'utf8');
    this.all.push({
      'MiB of memory': Number(/^VmRSS:\s+(\d+)/m.exec(status)?.[1]) / 1024,
      descriptors: readdirSync(`/proc/${pid}/fd`).length,
      threads: ownThreads(pid),
    });
  }

  /** The last third needs no more than the first one after the warm-up. */
  complaints(): readonly string[] {
    if (this.all.length < LEAST) return [];
    const warm = this.all.slice(this.all.length * WARM_UP);
    const third = Math.floor(warm.length / 3);
    return MEASURES.flatMap((measure) => {
      const values = warm.map((sample) => sample[measure]);
      const [first, last] = [values.slice(0, third), values.slice(-third)].map(median);
      const told = `${measure}: ${String(first)} in the first third, ${String(last)} in the last`;
      console.log(told);
      return (last ?? NaN) <= MOST[measure](first ?? NaN) ? [] : [`grows: ${told}`];
    });
  }
}
