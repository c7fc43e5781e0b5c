/**
 * Gives an nbd device the queue settings of the disks below it, as md does for an array. Filesystems
 * and LVM tune themselves by these settings, and the nbd driver has the same ones for every server.
 */
import { writeFile } from 'node:fs/promises';
import { readQueueSettings } from '../fsio/block-device-info.ts';

/** The driver's values in Linux 7.2. */
const DEFAULT_REQUEST_KIB = 4096;
const DEFAULT_READ_AHEAD_KIB = 256;
/** Requests are limited to a multiple of this, so that the kernel does not split checksum blocks. */
const REQUEST_UNIT_KIB = 128;

/**
 * Applies the settings of `disks` (sysfs directories) to /dev/nbd`index`. Without disks, applies the
 * defaults, because an nbd device keeps the settings of its previous user.
 * @throws Node's system error if sysfs cannot be written
 */
export async function inheritQueueSettings(index: number, disks: readonly string[]): Promise<void> {
  const requestKib = Math.min(DEFAULT_REQUEST_KIB, ...readQueueSettings(disks, 'max_sectors_kb'));
  const readAheadKib = readQueueSettings(disks, 'read_ahead_kb');
  const settings = {
    rotational: Math.max(0, ...readQueueSettings(disks, 'rotational')),
    max_sectors_kb: Math.max(REQUEST_UNIT_KIB, requestKib - (requestKib % REQUEST_UNIT_KIB)),
    read_ahead_kb: readAheadKib.length > 0 ? Math.max(...readAheadKib) : DEFAULT_READ_AHEAD_KIB,
  };
  // The writes must not block this thread, because the kernel first drains the device's requests.
  for (const [name, value] of Object.entries(settings))
    await writeFile(`/sys/block/nbd${index}/queue/${name}`, String(value));
}
