/*
 * Sequential control flow without promises.
 *
 * The snapshot layer runs on I/O threads, which never return to the Node.js event loop, and in the
 * simulator, which must control every scheduling decision. Neither can use `async` functions. A
 * task is therefore a generator: `yield* task` corresponds to `await`, and a failure is a thrown
 * `SnapshotError`. A task only ever continues from the completion loop.
 */

import { ERRNO } from '../base/errno.ts';
import { Ring } from '../base/ring.ts';
import type { SnapshotFailure, SnapshotResult } from '../base/snapshots.ts';
import type { Completion, Loop } from '../block/loop.ts';

/** Starts something, and arranges for the loop to call `resume.complete` when it has finished. */
type Wait = (resume: Completion) => void;

export type Task<T = void> = Generator<Wait, T, void>;

/** Receives the result of an operation. It is called once, from the loop. */
export type Done<T> = (result: SnapshotResult<T>) => void;

/** An expected failure of a task. Any other exception is a bug, and propagates to the loop. */
export class SnapshotError extends Error {
  readonly failure: SnapshotFailure;

  constructor(failure: SnapshotFailure) {
    super(failure.code);
    this.failure = failure;
  }
}

/** Fails the current task, unless `failure` is null. */
export function throwIfFailed(failure: SnapshotFailure | null): void {
  if (failure !== null) throw new SnapshotError(failure);
}

/** Returns the errno with which a failure is reported to a client's write. */
export function toErrno(failure: SnapshotFailure): number {
  return failure.code === 'io-error' ? failure.errno : ERRNO.EIO;
}

/** Runs `task` and returns its value or its failure, instead of throwing. */
export function* attempt<T>(task: Task<T>): Task<SnapshotResult<T>> {
  try {
    return { ok: true, value: yield* task };
  } catch (error) {
    if (error instanceof SnapshotError) return { ok: false, failure: error.failure };
    throw error;
  }
}

/** Starts `task` from the loop, and passes the result to `done`. */
export function runTask<T>(loop: Loop, task: Task<T>, done: Done<T>): void {
  const steps = attempt(task);
  const resume: Completion = {
    complete(): void {
      const step = steps.next();
      if (step.done === true) done(step.value);
      else step.value(resume);
    },
  };
  loop.defer(resume);
}

/** Runs the tasks concurrently and waits for all of them. Then throws the first failure, if any. */
export function* runAll(loop: Loop, tasks: readonly Task[]): Task {
  if (tasks.length === 0) return;
  const failures: SnapshotFailure[] = [];
  yield (resume) => {
    let remaining = tasks.length;
    const done: Done<void> = (result) => {
      if (!result.ok) failures.push(result.failure);
      remaining -= 1;
      if (remaining === 0) resume.complete();
    };
    for (const task of tasks) runTask(loop, task, done);
  };
  throwIfFailed(failures[0] ?? null);
}

/** Runs one task at a time, in order of arrival. */
export class Mutex {
  private readonly loop: Loop;
  private readonly waiting = new Ring<Completion>(4);
  private isHeld = false;

  constructor(loop: Loop) {
    this.loop = loop;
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
