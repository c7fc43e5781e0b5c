/**
 * The sizes at which the disk legs of this host have had their superblocks, as one empty file per
 * size in sectors.
 *
 * The superblock of an enlarged disk stays at the former end, and nothing at a fixed place on the disk
 * says where that is. Searching could mean reading terabytes. udev's probe (systemd/udev/dmiod-probe)
 * and daemon/legs/metadata-io.ts therefore both try the sizes in this list. The list is in /etc, because udev
 * probes the disks before /var is mounted.
 *
 * A size only says where to look, so entries are never removed: a disk that has left its mirror must
 * stay hidden, and a disk without a superblock at that place is not affected.
 */
import { mkdir, readdir, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import { getErrorCode } from '../host/os/system-error.ts';
import { syncDir } from './atomic-file.ts';

/** Returns the directory of the list. The variable lets tests keep away from the host's list. */
export function getLegSizesDir(): string {
  return process.env['DMIOD_LEG_SIZES'] ?? '/etc/dmiod/leg-sizes';
}

/** Returns the listed sizes in sectors, largest first. */
export async function listLegSizes(): Promise<readonly number[]> {
  const names = await readdir(getLegSizesDir()).catch(() => []);
  return names
    .filter((name) => /^[1-9]\d*$/.test(name))
    .map(Number)
    .sort((a, b) => b - a);
}

/**
 * Durably adds sizes to the list. Does nothing without /etc/dmiod, because the udev rules are not
 * installed then.
 * @throws Node's system error
 */
export async function addLegSizes(sizes: readonly number[]): Promise<void> {
  const dir = getLegSizesDir();
  const listed = sizes.length === 0 ? [] : await listLegSizes();
  const added = sizes.filter((sectors) => sectors > 0 && !listed.includes(sectors));
  if (added.length === 0) return;
  try {
    await mkdir(dir);
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return;
    if (getErrorCode(error) !== 'EEXIST') throw error;
  }
  for (const sectors of added) await writeFile(join(dir, String(sectors)), '');
  await syncDir(dir);
  await syncDir(dirname(dir));
}
