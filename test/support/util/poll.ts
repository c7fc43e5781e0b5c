// The polling helper of all tests, for conditions that have no event or promise to wait for.
import { setTimeout as sleep } from 'node:timers/promises';

/**
 * The default only catches hangs, so it is generous enough for a busy machine. It is shorter than
 * Jest's `testTimeout`, so that the failure names the condition and the polling stops.
 */
const DEFAULT_TIMEOUT_MS = 200_000;
const DEFAULT_INTERVAL_MS = 5;

export interface PollOptions {
  /**
   * Completes the error message "timed out after N s waiting until ...". A function is called at the
   * timeout, so it can include recent output. The default is the source code of the condition.
   */
  readonly description?: string | (() => string);
  readonly timeoutMs?: number;
  /** The pause between two checks of the condition. */
  readonly intervalMs?: number;
}

/**
 * Checks `condition` immediately and then periodically, and resolves once it is true. To give up
 * early, for example because a process has exited, the condition can throw.
 *
 * @throws Error if the condition is still false after the timeout.
 */
export async function pollUntil(
  condition: () => boolean | Promise<boolean>,
  options: PollOptions = {},
): Promise<void> {
  const { timeoutMs = DEFAULT_TIMEOUT_MS, intervalMs = DEFAULT_INTERVAL_MS } = options;
  const deadlineMs = performance.now() + timeoutMs;
  while (!(await condition())) {
    if (performance.now() > deadlineMs) {
      const { description = String(condition) } = options;
      const text = typeof description === 'string' ? description : description();
      throw new Error(`timed out after ${timeoutMs / 1000} s waiting until ${text}`);
    }
    await sleep(intervalMs);
  }
}
