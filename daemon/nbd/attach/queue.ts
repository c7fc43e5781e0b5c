/**
 * Gives an nbd device the queue settings of the disks below it, as md does for an array. Filesystems
 * and LVM tune themselves by these settings, and the nbd driver has the same ones for every server.
 * Also keeps the dirty pages of the nbd device from stalling a host that runs out of memory.
 */
import { existsSync } from 'node:fs';
import { tryReadFile } from '../../host/os/try-read.ts';
import { readQueueSettings, writeSetting } from './driver.ts';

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
  const maxKib = await readQueueSettings(disks, 'max_sectors_kb');
  const requestKib = Math.min(DEFAULT_REQUEST_KIB, ...maxKib);
  const readAheadKib = await readQueueSettings(disks, 'read_ahead_kb');
  const settings = {
    rotational: Math.max(0, ...(await readQueueSettings(disks, 'rotational'))),
    max_sectors_kb: Math.max(REQUEST_UNIT_KIB, requestKib - (requestKib % REQUEST_UNIT_KIB)),
    read_ahead_kb: readAheadKib.length > 0 ? Math.max(...readAheadKib) : DEFAULT_READ_AHEAD_KIB,
  };
  for (const [name, value] of Object.entries(settings))
    await writeSetting(`/sys/block/nbd${index}/queue/${name}`, String(value));
}

/**
 * The percentage of the host's dirty limit (vm.dirty_ratio) that one nbd device may use. A lower value
 * would slow down buffered writes even more on a host with little memory.
 */
const MAX_DIRTY_PERCENT = 20;

/**
 * Keeps memory reclaim and the daemon from waiting for each other over the dirty pages of /dev/nbd`index`.
 * The kernel waits for dirty pages to be written before it starts the OOM killer. The daemon needs some new
 * memory to write them, for example to compile code or to start a thread, and has no priority for that.
 *
 * Since Linux 6.2, the device therefore gets a dirty limit of its own
 * (Documentation/ABI/testing/sysfs-class-bdi), as FUSE filesystems do. The host also needs the setting in
 * systemd/dmiod.sysctl.
 * @throws Node's system error if a setting cannot be written
 */
export async function protectWriteback(index: number): Promise<void> {
  for (const [path, value] of listMissingSettings(index)) await writeSetting(path, value);
}

/** Returns true if the settings of `protectWriteback` are in effect. */
export function isWritebackProtected(index: number): boolean {
  return listMissingSettings(index).length === 0;
}

function listMissingSettings(index: number): readonly (readonly [path: string, value: string])[] {
  const bdi = `/sys/block/nbd${index}/bdi`;
  if (!existsSync(`${bdi}/strict_limit`)) return [];
  const wanted = {
    [`${bdi}/strict_limit`]: '1',
    [`${bdi}/max_ratio`]: String(MAX_DIRTY_PERCENT),
  };
  return Object.entries(wanted).filter(([path, value]) => tryReadFile(path) !== value);
}
