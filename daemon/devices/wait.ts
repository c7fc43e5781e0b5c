/** Who waits for a device to be in sync, or for its next event. */
import { ControlError } from '../../core/control/error.ts';
import type { WaitReport } from '../../core/control/status.ts';
import type { Changes } from './changes.ts';
import type { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';
import { mayComeLater } from './absent-at-start.ts';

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
