/**
 * Detects that /etc/fstab can mount a leg in place of its mirror. An operator who mounts a leg by its name
 * knows that it is a leg. One who runs `mount -a` does not, and applications then write their only copy of
 * new data to that leg.
 *
 * An entry finds a leg if it still has the path that the disk had before it became a leg, or if it has the
 * filesystem's UUID or label. udev hides those tags, but mount(8) scans all disks if udev has no link
 * (EVALUATE in blkid(8)), which is the case while the mirror is stopped.
 *
 * The operator may correct the entry before the daemon sees it. An fstab that has been edited since the
 * mirror last used the leg therefore counts as having had such an entry.
 */
import { readFile, realpath, stat } from 'node:fs/promises';
import type { BlockDevice } from '../../../core/block/device.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { parseFstab } from '../../host/os/fstab.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import type { WriteStamp } from '../../state/device-record.ts';
import type { OpenLegs } from '../open-legs.ts';
import type { FactValue } from './facts.ts';
import { probeLeg } from './inspect.ts';

/**
 * Returns the fact `fstab` for an open leg.
 * @param device the view of the leg through which to read
 * @param stamp the leg's write stamp, which remembers an earlier `listed` even if the clock is set back
 * @param superblock the leg's superblock, which was written no later than the mirror's last use of the leg
 * @throws Error if /etc/fstab or the leg cannot be read
 */
export async function probeFstab(
  legs: OpenLegs,
  path: string,
  device: BlockDevice,
  stamp: WriteStamp | undefined,
  superblock: Superblock | undefined,
): Promise<FactValue<'fstab'>> {
  if (stamp?.wasInFstab === true) return 'listed';
  if (isLegUri(path)) return 'none';
  const { sources, editedAtMs } = await readFstab();
  if (sources.includes(path)) return 'listed';
  if (superblock !== undefined && editedAtMs > superblock.writtenAtMs) return 'listed';
  if (!legs.isOpenDisk(path)) return 'none';
  const names = [await realpath(path)];
  const content = await probeLeg(legs, path, device);
  if (content?.id !== undefined) names.push(`UUID=${content.id}`);
  if (content?.label !== undefined) names.push(`LABEL=${content.label}`);
  const resolved = await Promise.all(sources.map(resolveDisk));
  return resolved.some((source) => names.includes(source)) ? 'listed' : 'none';
}

async function readFstab(): Promise<{ sources: readonly string[]; editedAtMs: number }> {
  // mount(8) obeys this variable too.
  const file = process.env['LIBMOUNT_FSTAB'] ?? '/etc/fstab';
  try {
    const sources = parseFstab(await readFile(file, 'utf8')).map(({ source }) => source);
    // Unlike the mtime, the ctime also advances when an older copy of the file is moved back.
    return { sources, editedAtMs: (await stat(file)).ctimeMs };
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return { sources: [], editedAtMs: 0 };
    throw error;
  }
}

/** Resolves only paths in /dev, because any other path may be on a hung filesystem. */
async function resolveDisk(source: string): Promise<string> {
  return source.startsWith('/dev/') ? realpath(source).catch(() => source) : source;
}
