import { ControlError } from '../../core/control/error.ts';
import type { WaitReport } from '../../core/control/status.ts';
import type { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';
import { mayAppearLate } from './assemble/late-legs.ts';

/** Something happens to devices now and then; whoever waits for a certain thing looks again then. */
export class ChangeNotifier {
  private version = 0;
  private readonly waiters = new Set<() => void>();

  /** Who waits looks again when the caller is done. */
  notify(): void {
    this.version += 1;
    const waiters = [...this.waiters];
    this.waiters.clear();
    for (const wake of waiters) setImmediate(wake);
  }

  /**
   * What `look` finds, now or after a change; null: nothing within `timeoutMs` (Infinity is allowed), or
   * before the signal. It looks once in any case; what it throws ends the wait.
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
      // What happened while it looked is looked at, too.
      if (version === this.version) await this.waitForChange(remainingMs, signal);
    }
  }

  private waitForChange(timeoutMs: number, signal: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        signal.removeEventListener('abort', wake);
        this.waiters.delete(wake);
        resolve();
      };
      // setTimeout's own limit; who waits longer looks once every 24 days.
      const timer = setTimeout(wake, Math.min(timeoutMs, 2 ** 31 - 1));
      signal.addEventListener('abort', wake);
      this.waiters.add(wake);
    });
  }
}

/** Who waits for a device to be in sync, or for its next event. */

export interface WaitCondition {
  /** That it serves, in sync or not. */
  readonly isStarted?: boolean | undefined;
  /** Else undefined: that it is in sync. */
  readonly eventNr?: number | undefined;
  /** Undefined: for ever. */
  readonly timeoutMs?: number | undefined;
}

/**
 * @throws ControlError timeout; unreachable: nobody is to wait any more; io: it is failed; what `find` throws,
 *   which is asked again each time
 */
export async function waitForDevice(
  find: () => Device | FailedDevice,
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
    if (isStarted ? !isFailed : isSatisfied) return { name, state, eventNr: currentEventNr };
    // Only what may be late can still start by itself.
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
