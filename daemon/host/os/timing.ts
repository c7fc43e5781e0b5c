// The core's clock and loop on Node.js, and helpers for waiting on promises.
import type { Clock } from '../../../core/base/ports.ts';
import { Loop } from '../../../core/block/loop.ts';

export const NODE_CLOCK: Clock = {
  nowMs: () => performance.now(),
  after(delayMs, fire) {
    const timer = setTimeout(fire, delayMs);
    return { cancel: () => clearTimeout(timer) };
  },
};

/**
 * Settles like `promise`, or resolves with `fallback` after `timeoutMs`. The operation behind
 * `promise` is not canceled, and a later rejection is ignored.
 */
export function withTimeout<T, F = undefined>(
  promise: Promise<T> | T,
  timeoutMs: number,
  fallback?: F,
): Promise<T | F> {
  let timer: NodeJS.Timeout | undefined;
  const timeout = new Promise<F>((resolve) => {
    timer = setTimeout(() => resolve(fallback as F), timeoutMs);
  });
  return Promise.race([promise, timeout]).finally(() => clearTimeout(timer));
}

/** Runs tasks one at a time, in order. A task that fails does not affect the later ones. */
export class SerialQueue {
  private tail: Promise<unknown> = Promise.resolve();
  private waitingTasks = 0;

  /** True if a task has been queued but has not started. */
  get hasWaitingTask(): boolean {
    return this.waitingTasks > 0;
  }

  run<T>(task: () => Promise<T>): Promise<T> {
    this.waitingTasks += 1;
    const result = this.tail.then(() => {
      this.waitingTasks -= 1;
      return task();
    });
    this.tail = Promise.allSettled([result]);
    return result;
  }

  /** Resolves when the tasks that have been queued so far have ended. Never rejects. */
  async drain(): Promise<void> {
    await this.tail;
  }
}

/**
 * Returns a Loop (the queue of I/O completions, core/block/loop.ts) that is driven by Node's event
 * loop. One setImmediate callback runs all queued completions. The loop does not support blocking
 * waits, because Node cannot complete any I/O while its thread is blocked.
 */
export function createNodeLoop(): Loop {
  const run = (): void => {
    loop.run();
  };
  const loop: Loop = new Loop({
    wake: () => {
      setImmediate(run);
    },
    block: () => false,
  });
  return loop;
}
