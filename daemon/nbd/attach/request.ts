// The settings of `dmio attach`, and their limits.
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  type AttachedDevice,
} from './attach-state.ts';
import { nbdPath, parseNbdIndex } from './nbd-sysfs.ts';

const MAX_SECONDS = 86_400;
const MAX_CONNECTIONS = 16;

export interface AttachRequest {
  readonly name: string;
  readonly mirrorUuid?: string | null;
  /** The URI for NBD clients in user space, which the error for a missing driver suggests. */
  readonly uri?: string | null;
  /** The sysfs directories of the legs that are disks. */
  readonly disks?: readonly string[];
  /** The /dev/nbdN to use. If undefined, the daemon chooses a free one. */
  readonly device?: string | undefined;
  /** If true, the kernel rejects writes to the nbd device. */
  readonly readOnly?: boolean | undefined;
  readonly connections: number;
  readonly timeoutSeconds?: number | undefined;
  readonly deadSeconds?: number | undefined;
}

/**
 * Returns the N of the requested /dev/nbdN, or undefined if the request leaves the choice to the daemon.
 * @throws ControlError with code `bad-argument`
 */
export function parseRequestedIndex({ device }: AttachRequest): number | undefined {
  if (device === undefined) return undefined;
  const index = parseNbdIndex(device);
  if (index !== undefined) return index;
  throw new ControlError('bad-argument', `${device}: expected /dev/nbdN`);
}

/** @throws ControlError with code `bad-argument` if a count or a timeout is out of range */
export function checkLimits({ connections, timeoutSeconds, deadSeconds }: AttachRequest): void {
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

/** Returns the command that attaches a device again, as the same /dev/nbdN and with the same timeouts. */
export function formatAttachCommand(
  { name, index, timeoutSeconds, deadSeconds }: AttachedDevice,
  isReadOnly: boolean,
): string {
  return [
    `dmio attach ${shellQuote(name)} ${nbdPath(index)}`,
    ...(isReadOnly ? ['--read-only'] : []),
    ...(timeoutSeconds === DEFAULT_TIMEOUT_SECONDS ? [] : [`--timeout ${timeoutSeconds}`]),
    ...(deadSeconds === DEFAULT_DEAD_CONN_SECONDS ? [] : [`--dead-timeout ${deadSeconds}`]),
  ].join(' ');
}
