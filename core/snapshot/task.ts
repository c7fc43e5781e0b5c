// The tasks of the snapshot layer (core/block/task.ts) report a failure by throwing `SnapshotError`.

import { ERRNO } from '../base/errno.ts';
import type { SnapshotFailure, SnapshotResult } from '../base/snapshots.ts';
import type { Loop } from '../block/loop.ts';
import { startTask, type Task } from '../block/task.ts';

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

export function runTask<T>(loop: Loop, task: Task<T>, done: Done<T>): void {
  startTask(loop, attempt(task), done);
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
