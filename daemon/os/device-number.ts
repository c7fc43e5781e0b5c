// Supports device-mapper table lines that identify a block device as MAJOR:MINOR.

import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../core/control/error.ts';

const DEVICE_NUMBER_PATTERN = /^\d+:\d+$/;

/**
 * Returns the path of the block device with a number such as `8:16`, the form that `dmsetup table`
 * prints. The path is /dev/mapper/NAME for a device-mapper device, and otherwise the kernel's name
 * in /dev. Returns undefined if `token` is not a device number. The daemon stores the path, because
 * the number may belong to another device after a reboot.
 * @throws ControlError with code `bad-table` if no device has that number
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
