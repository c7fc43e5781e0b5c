import { readFileSync } from 'node:fs';

let bootId: string | undefined;

/**
 * Returns the kernel's random ID of this boot.
 * @throws the system error if /proc is not mounted
 */
export function readBootId(): string {
  return (bootId ??= readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim());
}
