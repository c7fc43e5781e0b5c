// Blocking for synchronous dm-io calls. JavaScript has no other thread to deliver completions, so a
// synchronous call runs the completion loop (`Loop`) itself until the request completes. If the
// loop cannot make progress, the call throws instead of hanging.

import type { ErrorBits } from '../base/error-bits.ts';
import type { Completion, Loop } from '../block/loop.ts';
import { DmIoWaitError } from './errors.ts';

/** The state that a blocked caller shares with the completion handler of its request. */
export interface SyncWait {
  isCompleted: boolean;
  /**
   * The error that was thrown to the caller if the wait failed. The completion handler clears
   * `error.inFlight` when the request eventually completes.
   */
  error: DmIoWaitError | null;
}

/**
 * The result of a synchronous call. A region is one of the sector ranges that the caller passed.
 */
export interface DmIoSyncResult {
  /**
   * 0 on success, or -EIO if any region failed. A READ may have only one region. With more, the
   * result is -EIO, no I/O is done and no error bit is set.
   */
  readonly ret: 0 | -5;
  /** One bit per failed region. This is a copy, which the caller may keep. */
  readonly errorBits: ErrorBits;
  /**
   * For each region, 0 on success, or else the errno of the first failed bio. If that errno is
   * ENOSPC, the errno of a later failed bio replaces it. Empty for a READ with several regions.
   */
  readonly errnos: readonly number[];
}

/**
 * While a synchronous call waits, it catches the exceptions that the loop throws, and gives up
 * after this many. Without a limit, the call would spin forever if the loop threw on every attempt
 * to block for I/O.
 */
const MAX_DEFERRED_ERRORS = 1000;

/**
 * Checks that the caller may block.
 *
 * @throws DmIoWaitError inside a completion callback, because the loop is not reentrant and could
 *   not deliver the awaited completion.
 */
export function checkCanBlock(loop: Loop): void {
  if (loop.isRunning)
    throw new DmIoWaitError('cannot wait for I/O inside a completion callback', false);
}

/**
 * Runs the loop until `wait.isCompleted` is true. The completion callbacks of other requests also
 * run during the wait. An exception from such a callback does not concern this caller, so the
 * exception is saved, and a later run of the loop rethrows it.
 *
 * @throws DmIoWaitError if no I/O can complete while the thread is blocked, or once
 *   MAX_DEFERRED_ERRORS exceptions have been saved. The error is also stored in `wait.error`. The
 *   request is not canceled and remains in flight.
 */
export function blockUntilCompleted(loop: Loop, wait: SyncWait): void {
  const deferredErrors: DeferredError[] = [];
  while (!wait.isCompleted && deferredErrors.length < MAX_DEFERRED_ERRORS) {
    try {
      if (!loop.poll()) break;
    } catch (error) {
      deferredErrors.push(new DeferredError(error));
    }
  }
  for (const completion of deferredErrors) loop.defer(completion);
  if (wait.isCompleted) return;
  wait.error = new DmIoWaitError(
    'no I/O can complete while this thread is blocked; use the asynchronous interface',
    true,
  );
  throw wait.error;
}

/** A completion that rethrows a saved exception to the next caller of `Loop.run`. */
class DeferredError implements Completion {
  private readonly error: unknown;

  constructor(error: unknown) {
    this.error = error;
  }

  complete(): void {
    throw this.error;
  }
}
