/**
 * The parameters of `dmio attach`, which connects a device to the kernel's nbd driver as /dev/nbdN,
 * with their defaults and validation.
 */
import { ControlError } from '../../core/control/error.ts';
import { parseNbdIndex } from './nbd-sysfs.ts';

/**
 * The default request timeout. The kernel resends a request that gets no reply within this time, so
 * I/O can pause this long after a crash of the daemon.
 */
export const DEFAULT_TIMEOUT_SECONDS = 10;
/**
 * The default dead-connection timeout. While the daemon is down, I/O waits this long and then
 * fails.
 */
export const DEFAULT_DEAD_CONN_SECONDS = 300;
/**
 * The lowest N of a /dev/nbdN that is chosen automatically. Other tools and their instructions
 * assume that the low numbers are free, and `qemu-nbd -d /dev/nbd0` disconnects whatever is there.
 */
export const FIRST_INDEX = 100;
const MAX_SECONDS = 86_400;
const MAX_CONNECTIONS = 16;

export interface AttachRequest {
  /** The name of the dmiod device. */
  readonly name: string;
  /** The /dev/nbdN to use. If undefined, the first free one from `FIRST_INDEX` on is used. */
  readonly device?: string | undefined;
  /** If true, the kernel rejects writes to the nbd device. */
  readonly readOnly?: boolean | undefined;
  /** The number of parallel connections between the kernel and the daemon. */
  readonly connections: number;
  /** Overrides `DEFAULT_TIMEOUT_SECONDS`. */
  readonly timeoutSeconds?: number | undefined;
  /** Overrides `DEFAULT_DEAD_CONN_SECONDS`. */
  readonly deadSeconds?: number | undefined;
}

/**
 * Returns the N of a requested /dev/nbdN, or undefined if no particular device was requested.
 * @throws ControlError with code `bad-argument` if `device` does not name an nbd device.
 */
export function parseRequestedIndex(device: string | undefined): number | undefined {
  if (device === undefined) return undefined;
  const index = parseNbdIndex(device);
  if (index !== undefined) return index;
  throw new ControlError('bad-argument', `${device}: expected /dev/nbdN`);
}

/**
 * Checks the number of connections and both timeouts.
 * @throws ControlError with code `bad-argument` if a value is out of range.
 */
export function validateAttachRequest({
  connections,
  timeoutSeconds,
  deadSeconds,
}: AttachRequest): void {
  if (connections < 1 || connections > MAX_CONNECTIONS) {
    throw new ControlError(
      'bad-argument',
      `the number of connections must be from 1 to ${MAX_CONNECTIONS}, got ${connections}`,
    );
  }
  for (const seconds of [timeoutSeconds, deadSeconds]) {
    if (seconds === undefined || (seconds >= 1 && seconds <= MAX_SECONDS)) continue;
    throw new ControlError(
      'bad-argument',
      `the timeout must be from 1 to ${MAX_SECONDS} seconds, got ${seconds}`,
    );
  }
}
