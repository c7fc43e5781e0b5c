// The log and the scheduling that the controller and the agent share.
import { utimesSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { destination, pino } from 'pino';

import { DriverError } from './rules/error.ts';
import { ignore } from '../core/base/expected-errors.ts';
import { getErrorMessage } from '../core/control/error.ts';

export const log = pino(
  { base: null, timestamp: pino.stdTimeFunctions.isoTime },
  destination({ dest: 2, sync: true }),
);

/** A CSI call that waits longer answers ABORTED, so that its caller can show the reason. */
const CALL_WAIT_MS = 20_000;
const POLL_MS = 100;
const MIN_PASS_INTERVAL_MS = 50;
const FIRST_RETRY_MS = 250;
const MAX_RETRY_MS = 5000;
const RETRY_FACTOR = 1.5;
const STUCK_RUNS = 5;

/** Returns the message of an error. fetch() says only "fetch failed", so this adds the cause of such an error. */
export function explainError(error: unknown): string {
  const hasCause = error instanceof TypeError && error.cause !== undefined;
  return hasCause ? `${error.message}: ${getErrorMessage(error.cause)}` : getErrorMessage(error);
}

/**
 * Polls until `check` returns a value.
 * @throws DriverError with code ABORTED and the text from `describe` if that takes too long
 */
export async function waitFor<T>(
  check: () => T | undefined | Promise<T | undefined>,
  describe: () => string,
): Promise<T> {
  for (const endMs = performance.now() + CALL_WAIT_MS; performance.now() < endMs;) {
    const result = await check();
    if (result !== undefined) return result;
    await sleep(POLL_MS);
  }
  throw new DriverError('ABORTED', describe());
}

/** Returns `fields` if one of them differs from that of `current`. */
export function ifChanged<T extends object>(
  current: T,
  fields: Partial<T>,
): Partial<T> | undefined {
  return isDeepStrictEqual(current, { ...current, ...fields }) ? undefined : fields;
}

/**
 * Runs passes that compare the wanted state with the real one, and the tasks that those passes
 * start. Tasks with the same key run one at a time, and tasks with different keys never wait for
 * each other.
 */
export class Scheduler {
  private readonly queues = new Map<string, Promise<unknown>>();
  /** The tasks that the last pass has asked for, with their number of runs and their next start. */
  private wanted = new Map<string, { runs: number; notBeforeMs: number }>();
  private previous = this.wanted;
  private alarm = new AbortController();

  /** Makes the next pass start soon. */
  readonly wake = (): void => this.alarm.abort();

  /**
   * Calls `pass` after each `wake`, while tasks are pending, and at least every `idleMs`.
   * @param socket is touched after each pass, for the chart's liveness probe
   */
  async loop(pass: () => Promise<void> | void, idleMs: number, socket: string): Promise<never> {
    for (;;) {
      this.alarm = new AbortController();
      this.previous = this.wanted;
      this.wanted = new Map();
      try {
        await pass();
        // An asynchronous call could wait behind those that hang on a failed disk.
        utimesSync(socket, new Date(), new Date());
      } catch (error) {
        log.warn(explainError(error));
      }
      await sleep(MIN_PASS_INTERVAL_MS);
      const waitMs = this.wanted.size > 0 ? 2 * FIRST_RETRY_MS : idleMs;
      await sleep(waitMs, undefined, { signal: this.alarm.signal }).catch(ignore(['ABORT_ERR']));
    }
  }

  /**
   * Starts a task from within a pass, unless its key is busy. A task that every pass asks for again
   * makes no progress, and is therefore started less and less often.
   */
  start(key: string, task: () => Promise<unknown>): void {
    const state = this.previous.get(key) ?? { runs: 0, notBeforeMs: 0 };
    this.wanted.set(key, state);
    if (this.isBusy(key) || performance.now() < state.notBeforeMs) return;
    this.enqueue(key, task)
      .catch((error: unknown) => log.warn({ task: key }, explainError(error)))
      .finally(() => {
        const delayMs = state.runs === 0 ? 0 : FIRST_RETRY_MS * RETRY_FACTOR ** state.runs;
        state.runs += 1;
        state.notBeforeMs = performance.now() + Math.min(delayMs, MAX_RETRY_MS);
      });
  }

  /** Runs `task` after all earlier tasks with the same key. */
  enqueue<T>(key: string, task: () => Promise<T>): Promise<T> {
    const result = (this.queues.get(key) ?? Promise.resolve()).then(task);
    const finish = (): void => {
      if (this.queues.get(key) === tail) this.queues.delete(key);
      this.wake();
    };
    const tail = result.then(finish, finish);
    this.queues.set(key, tail);
    return result;
  }

  /** Returns true if a task has run several times, and is still needed. */
  isStuck(key: string): boolean {
    return ((this.wanted.get(key) ?? this.previous.get(key))?.runs ?? 0) >= STUCK_RUNS;
  }

  /** Returns true if a task with this key is running or queued. */
  isBusy(key: string): boolean {
    return this.queues.has(key);
  }
}
