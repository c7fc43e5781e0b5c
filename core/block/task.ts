/*
 * Sequential control flow without promises.
 *
 * Mirrors and snapshots run on I/O threads, which never return to the Node.js event loop, and in
 * the simulator, which must control every scheduling decision. Neither can use `async` functions.
 * A task is therefore a generator, and `yield* task` corresponds to `await`. A task only ever
 * continues from the completion loop. Tasks allocate, so the request paths do not use them.
 */

import { Ring } from '../base/ring.ts';
import type { Completion, Loop } from './loop.ts';

/** Starts something, and arranges for the loop to call `resume.complete` when it has finished. */
type Wait = (resume: Completion) => void;

export type Task<T = void> = Generator<Wait, T, void>;

/**
 * Starts `task` from the loop, and passes its value to `done`. An exception that the task does not
 * catch is a bug, and propagates to the loop.
 */
export function startTask<T>(loop: Loop, task: Task<T>, done: (value: T) => void): void {
  loop.defer({ complete: () => runTaskNow(task, done) });
}

/**
 * Like `startTask`, but runs the task up to its first wait at once, so that the caller's checks
 * still hold when the first I/O is submitted. If the task never waits, calls `done` synchronously.
 */
export function runTaskNow<T>(task: Task<T>, done: (value: T) => void): void {
  const resume: Completion = {
    complete(): void {
      const step = task.next();
      if (step.done === true) done(step.value);
      else step.value(resume);
    },
  };
  resume.complete();
}

/** Runs the tasks concurrently, and returns their values in the same order. They must not throw. */
export function* runParallel<T>(tasks: readonly Task<T>[]): Task<T[]> {
  const values: T[] = [];
  let remaining = tasks.length;
  if (remaining === 0) return values;
  yield (resume) => {
    for (const [i, task] of tasks.entries()) {
      runTaskNow(task, (value) => {
        values[i] = value;
        remaining -= 1;
        if (remaining === 0) resume.complete();
      });
    }
  };
  return values;
}

/** Calls `start`, and returns the value that it passes to its callback, possibly at once. */
export function* awaitCallback<T = void>(
  loop: Loop,
  start: (done: (value: T) => void) => void,
): Task<T> {
  let result: T | undefined;
  yield (resume) => {
    start((value) => {
      result = value;
      loop.defer(resume);
    });
  };
  return result as T;
}

/**
 * Like `awaitCallback`, but continues from within the callback, so that nothing can change between
 * the result and its use.
 */
export function* awaitCallbackNow<T = void>(start: (done: (value: T) => void) => void): Task<T> {
  let result: T | undefined;
  yield (resume) => {
    start((value) => {
      result = value;
      resume.complete();
    });
  };
  return result as T;
}

/** Runs one task at a time, in order of arrival. */
export class Mutex {
  private readonly loop: Loop;
  private readonly waiting = new Ring<Completion>(4);
  private isHeld = false;

  constructor(loop: Loop) {
    this.loop = loop;
  }

  get isContended(): boolean {
    return this.waiting.length > 0;
  }

  /** Waits for the mutex, runs `task`, and releases the mutex even if the task fails. */
  *run<T>(task: Task<T>): Task<T> {
    if (this.isHeld) {
      yield (resume) => {
        this.waiting.push(resume);
      };
    }
    this.isHeld = true;
    try {
      return yield* task;
    } finally {
      const next = this.waiting.shift();
      if (next === undefined) this.isHeld = false;
      else this.loop.defer(next);
    }
  }
}
