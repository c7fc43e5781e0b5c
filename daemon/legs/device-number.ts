import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';

const DEVICE_NUMBER_PATTERN = /^\d+:\d+$/;

/**
 * The path of a block device that a table line names by its number, as `dmsetup table` does (`8:16`); undefined: the
 * word is none. The path is what is kept: a number may be another device's after a boot.
 * @throws ControlError bad-table no device has that number
 */
export function resolveDeviceNumber(token: string, sys = '/sys/dev/block'): string | undefined {
  if (!DEVICE_NUMBER_PATTERN.test(token)) return undefined;
  const dmName = tryReadText(join(sys, token, 'dm/name'))?.trim();
  if (dmName !== undefined) return `/dev/mapper/${dmName}`;
  const name = /^DEVNAME=(.+)$/m.exec(tryReadText(join(sys, token, 'uevent')) ?? '')?.[1];
  if (name !== undefined) return `/dev/${name}`;
  throw new ControlError(
    'bad-table',
    `no block device has the number ${token}. For a file with this name, use ./${token}`,
  );
}

function tryReadText(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8');
  } catch {
    return undefined;
  }
}
