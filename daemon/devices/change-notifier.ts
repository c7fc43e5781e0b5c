/*
 * Lets control commands such as `dmio wait` and `dmio events` wait for a device to change. The
 * device manager (manager.ts) calls `notify` after every event (a logged change, such as the
 * failure of a mirror leg), and each waiter then evaluates its own condition again.
 */

import { ControlError } from '../../core/control/error.ts';
import type { WaitReport } from '../../core/control/status.ts';
import type { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';
import type { StartingDevice } from './starting.ts';
import { mayAppearLate } from './assemble/late-legs.ts';

/**
 * A condition variable for asynchronous code: waiters recheck their condition after each `notify`.
 */
export class ChangeNotifier {
  private version = 0;
  private readonly waiters = new Set<() => void>();

  /**
   * Wakes all waiters. They run in a later event loop iteration, after the caller has finished its
   * change.
   */
  notify(): void {
    this.version += 1;
    const waiters = [...this.waiters];
    this.waiters.clear();
    for (const wake of waiters) setImmediate(wake);
  }

  /**
   * Calls `check` now and after every change, and returns the first non-null result. Returns null
   * if `timeoutMs` (which may be Infinity) passes or `signal` is aborted first. `check` runs at
   * least once, and an error from `check` ends the wait.
   */
  async waitUntil<T>(
    check: () => T | null | Promise<T | null>,
    timeoutMs: number,
    signal: AbortSignal,
  ): Promise<T | null> {
    const deadlineMs = performance.now() + timeoutMs;
    for (;;) {
      const { version } = this;
      const found = await check();
      const remainingMs = deadlineMs - performance.now();
      if (found !== null || remainingMs <= 0 || signal.aborted) return found;
      // If a change arrived while `check` was running, check again without waiting.
      if (version === this.version) await this.waitForChange(remainingMs, signal);
    }
  }

  /**
   * Resolves at the next `notify`, after `timeoutMs`, or when `signal` is aborted. Never rejects.
   */
  private waitForChange(timeoutMs: number, signal: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        signal.removeEventListener('abort', wake);
        this.waiters.delete(wake);
        resolve();
      };
      // setTimeout accepts at most 2^31 - 1 ms, so a longer wait rechecks about every 25 days.
      const timer = setTimeout(wake, Math.min(timeoutMs, 2 ** 31 - 1));
      signal.addEventListener('abort', wake);
      this.waiters.add(wake);
    });
  }
}

/** The condition for `waitForDevice`. By default, the wait ends when the device is in sync. */

export interface WaitCondition {
  /** Wait only until the device has started, whether or not it is in sync. */
  readonly isStarted?: boolean | undefined;
  /** Wait until the device's event counter exceeds this value, as `dmsetup wait` does. */
  readonly eventNr?: number | undefined;
  /** The maximum time to wait, in milliseconds, or undefined to wait indefinitely. */
  readonly timeoutMs?: number | undefined;
}

/**
 * Waits until a device satisfies the condition, and returns the device's state and event number.
 * @param find looks up the device, and is called for every check, because the device can be
 *   replaced or removed.
 * @throws ControlError with code `timeout`; with code `unreachable` if `signal` is aborted; any
 *   error of `find`; with code `io` if the device could not start or its I/O thread died. With
 *   `isStarted`, there is no `io` error for a device with a leg that may still appear, such as an
 *   NBD export, and the wait continues.
 */
export async function waitForDevice(
  find: () => Device | FailedDevice | StartingDevice,
  { isStarted = false, eventNr, timeoutMs }: WaitCondition,
  notifier: ChangeNotifier,
  signal: AbortSignal,
): Promise<WaitReport> {
  let timeoutMessage = '';
  const check = async (): Promise<WaitReport | null> => {
    const entry = find();
    const { name } = entry;
    const { state, eventNr: currentEventNr } = await entry.status(null, 0);
    const isFailed = entry instanceof FailedDevice;
    const isSatisfied = eventNr === undefined ? state === 'in-sync' : currentEventNr > eventNr;
    if (isStarted ? !isFailed && state !== 'starting' : isSatisfied)
      return { name, state, eventNr: currentEventNr };
    // End the wait with an error if the device has failed, unless the caller waits only for the
    // start and a leg is an NBD export or another device of this daemon (`dm:NAME`). The daemon
    // keeps retrying such a device, so the start can still succeed.
    if (isFailed && !(isStarted && entry.deps().some(mayAppearLate))) {
      throw new ControlError('io', `device ${name} has failed: ${entry.reason}`);
    }
    const detail = isFailed ? `: ${entry.reason}` : `, event number ${currentEventNr}`;
    timeoutMessage = `timed out: device ${name} is ${state}${detail}`;
    return null;
  };
  const found = await notifier.waitUntil(check, timeoutMs ?? Infinity, signal);
  if (found === null && signal.aborted) {
    throw new ControlError('unreachable', 'the daemon is shutting down');
  }
  if (found === null) throw new ControlError('timeout', timeoutMessage);
  return found;
}
