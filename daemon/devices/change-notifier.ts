import { ControlError } from '../../core/control/error.ts';
import type { WaitReport } from '../../core/control/status.ts';
import type { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';
import { mayComeLater } from './assemble/late-legs.ts';

/** Something happens to devices now and then; whoever waits for a certain thing looks again then. */
export class Changes {
  private count = 0;
  private readonly waiters = new Set<() => void>();

  /** Who waits looks again when the caller is done. */
  happened(): void {
    this.count += 1;
    const waiters = [...this.waiters];
    this.waiters.clear();
    for (const wake of waiters) setImmediate(wake);
  }

  /**
   * What `look` finds, now or after a change; null: nothing within `limitMs` (Infinity is allowed), or
   * before the signal. It looks once in any case; what it throws ends the wait.
   */
  async until<T>(
    look: () => T | null | Promise<T | null>,
    limitMs: number,
    signal: AbortSignal,
  ): Promise<T | null> {
    const endMs = performance.now() + limitMs;
    for (;;) {
      const { count } = this;
      const found = await look();
      const leftMs = endMs - performance.now();
      if (found !== null || leftMs <= 0 || signal.aborted) return found;
      // What happened while it looked is looked at, too.
      if (count === this.count) await this.next(leftMs, signal);
    }
  }

  private next(timeoutMs: number, signal: AbortSignal): Promise<void> {
    return new Promise((woken) => {
      const wake = (): void => {
        clearTimeout(timer);
        signal.removeEventListener('abort', wake);
        this.waiters.delete(wake);
        woken();
      };
      // setTimeout's own limit; who waits longer looks once every 24 days.
      const timer = setTimeout(wake, Math.min(timeoutMs, 2 ** 31 - 1));
      signal.addEventListener('abort', wake);
      this.waiters.add(wake);
    });
  }
}

/** Who waits for a device to be in sync, or for its next event. */

export interface Wanted {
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
export async function waitFor(
  find: () => Device | FailedDevice,
  { isStarted = false, eventNr, timeoutMs }: Wanted,
  changes: Changes,
  signal: AbortSignal,
): Promise<WaitReport> {
  let inVain = '';
  const look = async (): Promise<WaitReport | null> => {
    const entry = find();
    const { name } = entry;
    const { state, eventNr: now } = await entry.status(null, 0);
    const isFailed = entry instanceof FailedDevice;
    const hasHappened = eventNr === undefined ? state === 'in-sync' : now > eventNr;
    if (isStarted ? !isFailed : hasHappened) return { name, state, eventNr: now };
    // Only what may be late can still start by itself.
    if (isFailed && !(isStarted && entry.deps().some(mayComeLater))) {
      throw new ControlError('io', `device ${name} has failed: ${entry.reason}`);
    }
    const why = isFailed ? `: ${entry.reason}` : `, event number ${now}`;
    inVain = `timed out: device ${name} is ${state}${why}`;
    return null;
  };
  const found = await changes.until(look, timeoutMs ?? Infinity, signal);
  if (found === null && signal.aborted) {
    throw new ControlError('unreachable', 'the daemon is shutting down');
  }
  if (found === null) throw new ControlError('timeout', inVain);
  return found;
}
