/*
 * Lets control commands such as `dmio wait` and `dmio events` wait for a device to change. The
 * device manager (manager.ts) calls `notify` after every event, and each waiter then evaluates its own condition again.
 */

import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { WaitReport } from '../../core/control/status.ts';
import type { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';
import { fetchServedStatus } from './served-status.ts';
import type { StartingDevice } from './starting.ts';

const POLL_MS = 500;

type Listener = (name: string) => void;

/**
 * A condition variable for asynchronous code. A change wakes only the waiters for that device and
 * those for all devices, so that its cost does not grow with the number of devices.
 */
export class ChangeNotifier {
  /** The listeners by device name. The key undefined stands for all devices. */
  private readonly listeners = new Map<string | undefined, Set<Listener>>();

  notify(name: string): void {
    for (const key of [name, undefined])
      for (const listener of this.listeners.get(key) ?? []) listener(name);
  }

  /** Calls `listener` from within `notify`, until the returned function is called. */
  subscribe(name: string | undefined, listener: Listener): () => void {
    const listeners = this.listeners.get(name) ?? new Set();
    this.listeners.set(name, listeners.add(listener));
    return () => {
      if (listeners.delete(listener) && listeners.size === 0) this.listeners.delete(name);
    };
  }

  /**
   * Calls `check` now and after every change to the device `name`, or to any device if that is
   * undefined, and returns the first non-null result. Returns null if `timeoutMs` (which may be
   * Infinity) passes or `signal` is aborted first. `check` runs at least once, and an error from
   * `check` ends the wait.
   * @param getPollMs returns the time after which `check` runs again even without a change
   */
  async waitUntil<T>(
    name: string | undefined,
    check: () => T | null | Promise<T | null>,
    timeoutMs: number,
    signal: AbortSignal,
    getPollMs = (): number => Infinity,
  ): Promise<T | null> {
    const deadlineMs = performance.now() + timeoutMs;
    let changes = 0;
    let wake = (): void => undefined;
    const onChange = (): void => {
      changes += 1;
      // Check in a later iteration of the event loop, when the caller has finished its change.
      setImmediate(wake);
    };
    const unsubscribe = this.subscribe(name, onChange);
    signal.addEventListener('abort', onChange);
    try {
      for (;;) {
        const changesBefore = changes;
        const found = await check();
        const remainingMs = deadlineMs - performance.now();
        if (found !== null || remainingMs <= 0 || signal.aborted) return found;
        // If a change arrived while `check` was running, check again without waiting.
        if (changes !== changesBefore) continue;
        let timer: NodeJS.Timeout | undefined;
        await new Promise<void>((resolve) => {
          wake = resolve;
          // setTimeout accepts at most 2^31 - 1 ms, so a longer wait rechecks about every 25 days.
          timer = setTimeout(resolve, Math.min(remainingMs, getPollMs(), 2 ** 31 - 1));
        });
        clearTimeout(timer);
      }
    } finally {
      unsubscribe();
      signal.removeEventListener('abort', onChange);
    }
  }
}

/** The condition for `waitForDevice`. By default, the wait ends when the device is in sync. */
export interface WaitCondition {
  /** Wait only until the device has started, whether or not it is in sync. */
  readonly isStarted?: boolean | undefined;
  /** Wait until the device's event counter exceeds this value. */
  readonly eventNr?: number | undefined;
  readonly timeoutMs?: number | undefined;
}

/**
 * Waits until a device satisfies the condition, and returns the device's state and event number.
 * A forwarder polls the serving host instead of relaying the command, so that the wait outlasts a move
 * and a restart of that host.
 * @param find looks up the device, and is called for every check, because the device can be
 *   replaced or removed.
 * @throws ControlError with code `timeout`; with code `unreachable` if `signal` is aborted; any
 *   error of `find`; with code `io` if the device could not start or its I/O thread died. With
 *   `isStarted`, that is an error only if another host has taken over the device. The code is also `io`
 *   if unreadable sectors keep the resync from finishing, and
 *   `unsupported` if a read-only mirror would have to resync.
 */
export async function waitForDevice(
  name: string,
  find: () => Device | FailedDevice | StartingDevice,
  { isStarted = false, eventNr, timeoutMs }: WaitCondition,
  notifier: ChangeNotifier,
  signal: AbortSignal,
): Promise<WaitReport> {
  let timeoutMessage = '';
  let pollMs = Infinity;
  let earlierResyncs: number | undefined;
  const check = async (): Promise<WaitReport | null> => {
    const entry = find();
    const forwarding = !isStarted && 'forwarding' in entry ? entry.forwarding : null;
    const local = await entry.status(null, 0);
    const status = forwarding === null ? local : await fetchServedStatus(local, forwarding, 0);
    const { state, eventNr: currentEventNr, readOnly, legs, cause, failedResyncs = 0 } = status;
    // A futile retry of the resync raises no event.
    pollMs = forwarding === null && state !== 'resyncing' ? Infinity : POLL_MS;
    if (forwarding !== null && cause?.code === 'start-failed')
      throw new ControlError('io', `device ${name} has failed: ${cause.error.message}`);
    if (forwarding !== null && legs.length === 0) {
      timeoutMessage = `timed out: ${forwarding.servingHost} has not reported the state of ${name}`;
      return null;
    }
    const isFailed = entry instanceof FailedDevice;
    const isSatisfied = eventNr === undefined ? state === 'in-sync' : currentEventNr > eventNr;
    if (isStarted ? !isFailed && state !== 'starting' : isSatisfied)
      return { name, state, eventNr: currentEventNr };
    // The daemon retries a failed device when its legs appear, so a wait for the start continues.
    if (isFailed && (!isStarted || entry.isTakenOver)) {
      throw new ControlError('io', `device ${name} has failed: ${entry.reason}`);
    }
    const waitsForSync = !isStarted && eventNr === undefined;
    const needsResync = state === 'degraded' && legs.some((leg) => leg.state !== 'in-sync');
    if (waitsForSync && needsResync && readOnly) {
      throw new ControlError(
        'unsupported',
        `device ${name} is degraded, and a read-only mirror cannot resync. To resync it, remove the device and start it without the read-only option`,
      );
    }
    // Only a retry during the wait counts, because the blocks may have been overwritten since the last one.
    earlierResyncs = Math.min(earlierResyncs ?? failedResyncs, failedResyncs);
    if (waitsForSync && failedResyncs > earlierResyncs) {
      throw new ControlError(
        'io',
        `the resync of ${name} cannot finish, because no leg can read some sectors. To see what to do, run: dmio status ${shellQuote(name)}`,
      );
    }
    const detail = isFailed ? `: ${entry.reason}` : `, event number ${currentEventNr}`;
    timeoutMessage = `timed out: device ${name} is ${state}${detail}`;
    return null;
  };
  const found = await notifier.waitUntil(name, check, timeoutMs ?? Infinity, signal, () => pollMs);
  if (found === null && signal.aborted) {
    throw new ControlError('unreachable', 'the daemon is shutting down');
  }
  if (found === null) throw new ControlError('timeout', timeoutMessage);
  return found;
}
