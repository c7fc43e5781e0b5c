import { readdirSync, readFileSync } from 'node:fs';

import { median } from '../bench/stats.ts';
import { runSync } from '../support/process/run.ts';

/** What may not grow, and what growth is no leak: pages the allocator keeps, one more slab. */
const MAX_AFTER_GROWTH = {
  'MiB of memory': (before: number) => before * 1.1 + 8,
  descriptors: (before: number) => before,
  threads: (before: number) => before,
} as const;
type Resource = keyof typeof MAX_AFTER_GROWTH;
const RESOURCES = Object.keys(MAX_AFTER_GROWTH) as readonly Resource[];

/** Buffers of a first client, compiled code: what comes once. */
const WARM_UP_FRACTION = 0.1;
/** With fewer nothing can be said. */
const MIN_SAMPLES = 30;

/** Without the workers of io_uring: the kernel starts and ends them as legs are slow. */
function countThreads(pid: number): number {
  const result = runSync('/', 'ps', '-L', '-o', 'comm=', '-p', String(pid));
  return result.stdout
    .trim()
    .split('\n')
    .filter((name) => !name.startsWith('iou-')).length;
}

/** What the kernel says of a daemon after each round, for as long as it is the same process. */
export class LeakDetector {
  private pid = 0;
  private samples: Readonly<Record<Resource, number>>[] = [];

  sample(pid: number): void {
    if (pid !== this.pid) this.samples = [];
    this.pid = pid;
    const status = readFileSync(`/proc/${pid}/status`, 'utf8');
    this.samples.push({
      'MiB of memory': Number(/^VmRSS:\s+(\d+)/m.exec(status)?.[1]) / 1024,
      descriptors: readdirSync(`/proc/${pid}/fd`).length,
      threads: countThreads(pid),
    });
  }

  /** The last third needs no more than the first one after the warm-up. */
  findLeaks(): readonly string[] {
    if (this.samples.length < MIN_SAMPLES) return [];
    const warm = this.samples.slice(this.samples.length * WARM_UP_FRACTION);
    const third = Math.floor(warm.length / 3);
    return RESOURCES.flatMap((resource) => {
      const values = warm.map((sample) => sample[resource]);
      const [first, last] = [values.slice(0, third), values.slice(-third)].map(median);
      const summary = `${resource}: ${String(first)} in the first third, ${String(last)} in the last`;
      console.log(summary);
      return (last ?? NaN) <= MAX_AFTER_GROWTH[resource](first ?? NaN) ? [] : [`grows: ${summary}`];
    });
  }
}
