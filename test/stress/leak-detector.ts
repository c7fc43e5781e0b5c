/*
 * Detects leaks of memory, file descriptors and threads in the daemon during a long stress test.
 * The test consists of rounds, each with one injected fault, and the detector compares the usage
 * after early and late rounds.
 */

import { readdirSync, readFileSync } from 'node:fs';

import { median } from '../bench/stats.ts';
import { runSync } from '../support/process/run.ts';

/**
 * For each resource, the highest late usage that is acceptable for a given early usage. Memory has
 * some slack, because the allocator retains pages and may add a slab.
 */
const MAX_AFTER_GROWTH = {
  'MiB of memory': (before: number) => before * 1.1 + 8,
  descriptors: (before: number) => before,
  threads: (before: number) => before,
} as const;
type Resource = keyof typeof MAX_AFTER_GROWTH;
const RESOURCES = Object.keys(MAX_AFTER_GROWTH) as readonly Resource[];

/**
 * The share of the earliest samples to ignore as warm-up. One-time costs, such as buffers and
 * compiled code, still increase the usage during that time.
 */
const WARM_UP_FRACTION = 0.1;
/** Fewer samples do not show a reliable trend. */
const MIN_SAMPLES = 30;

/**
 * Counts the threads of a process, except io_uring workers, which the kernel starts and stops on
 * demand.
 */
function countThreads(pid: number): number {
  const result = runSync('/', 'ps', '-L', '-o', 'comm=', '-p', String(pid));
  return result.stdout
    .trim()
    .split('\n')
    .filter((name) => !name.startsWith('iou-')).length;
}

/** Collects one sample of the daemon's resource usage per round. */
export class LeakDetector {
  private pid = 0;
  private samples: Readonly<Record<Resource, number>>[] = [];

  /**
   * Records the resident memory and the numbers of descriptors and threads of the process. If `pid`
   * has changed, the daemon has restarted, and the earlier samples are discarded.
   */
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

  /**
   * Compares the medians of the first and last third of the samples after the warm-up, and prints
   * them. Returns one message per resource that grew too much, or nothing if there are too few
   * samples.
   */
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
