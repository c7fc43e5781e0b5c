/**
 * Finds the disks of a mirror after the kernel has given them other names. The kernel names disks in
 * the order of detection, so a dead, late or additional disk can rename all the disks after it.
 *
 * udev gives each leg that has a superblock a link with the leg's UUID (systemd/udev). The links only
 * say where to look: the superblocks are verified when the mirror is planned (plan.ts). Only legs
 * that are recorded under a kernel name, such as /dev/sdb, are searched for. Any other path, such
 * as a link in /dev/disk/by-id, names one particular disk, and a clone must not take its place.
 */
import { realpathSync } from 'node:fs';
import { dirname, join } from 'node:path';
import type { Loop } from '../../../core/block/loop.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { peekMetadata } from '../../legs/peek-metadata.ts';
import { tryReadDir } from '../../os/disk-users.ts';

const LINK_DIR = '/dev/disk/by-id';
const LINK_PREFIX = 'dmiod-leg-';

/**
 * Maps the recorded path of each renamed leg to its current path. The value is null if the leg is
 * absent and another leg has taken its name. That path must not be opened, because the lock could
 * make the start of another mirror fail.
 */
export async function findRenamedDisks(
  legs: readonly LegRecord[],
  loop: Loop,
): Promise<ReadonlyMap<string, string | null>> {
  const disks = listDisksByLegUuid();
  const renamed = new Map<string, string | null>();
  for (const { uuid = '', path, deviceSectors } of legs) {
    const current = disks.get(uuid) ?? null;
    if (dirname(path) !== '/dev' || current === path) continue;
    if (current === null && ![...disks.values()].includes(path)) continue;
    // A clone of the leg may own the link, so a leg that is still at its recorded path stays there.
    const found = await peekMetadata(path, loop, deviceSectors);
    if (found.kind !== 'superblock' || found.superblock.legUuid !== uuid)
      renamed.set(path, current);
  }
  return renamed;
}

/** Returns the device node of each leg that udev has found, by the UUID of the leg. */
function listDisksByLegUuid(): ReadonlyMap<string, string> {
  const disks = new Map<string, string>();
  for (const name of tryReadDir(LINK_DIR).filter((link) => link.startsWith(LINK_PREFIX))) {
    try {
      disks.set(name.slice(LINK_PREFIX.length), realpathSync(join(LINK_DIR, name)));
    } catch {
      // The disk has just been removed.
    }
  }
  return disks;
}
