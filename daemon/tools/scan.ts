/**
 * Finds the legs of mirrors by their superblocks, for `dmio assemble --scan`. The search takes no
 * locks and writes nothing. A path that is stored in a superblock is untrusted and is never opened.
 */
import { readdirSync, readFileSync, realpathSync, statSync } from 'node:fs';
import { join } from 'node:path';
import type { Superblock } from '../../core/mirror/format/superblock.ts';
import { openErrorToControlError } from '../fsio/classify-open-error.ts';
import { toOpenError } from '../fsio/open-error.ts';
import { searchMetadataEnd } from '../legs/former-end.ts';
import { readLegsMetadata } from '../legs/metadata.ts';
import { createNodeLoop } from '../os/timing.ts';
import { OpenError } from '../fsio/open-error.ts';
import { describeError } from '../os/system-error.ts';
import { openLegReadOnly } from './examine.ts';
import { isUnsupported } from '../../core/control/formats.ts';

const SYSFS_BLOCK_DIR = '/sys/class/block';

interface FoundMirror {
  readonly name: string;
  readonly legs: string[];
  /**
   * The recorded names of the in-sync legs that were not found although they may exist, because the
   * search did not cover their kind. A disk that a search of all disks misses is absent.
   */
  readonly unsearched: readonly string[];
}

/**
 * Returns the mirrors that have legs in `places`, and an error message for each unreadable candidate.
 * @param places legs and directories, which are not searched recursively. If there are none, all
 *   block devices are searched.
 * @param attached the /dev/nbdN of the daemon's own devices, whose content belongs to their clients
 * @throws ControlError if a directory cannot be listed, or if a leg has a newer format, because its
 *   mirror would otherwise start without that leg
 */
export async function scanForMirrors(
  places: readonly string[],
  attached: readonly string[],
): Promise<{ readonly mirrors: readonly FoundMirror[]; readonly unreadable: readonly string[] }> {
  const isAllDisks = places.length === 0;
  const candidates = isAllDisks ? listBlockDevices(attached) : places.flatMap(expandDirectory);
  const byUuid = new Map<string, { path: string; superblock: Superblock }[]>();
  const unreadable: string[] = [];
  for (const path of new Set(candidates)) {
    const superblock = await readSuperblock(path).catch((error: unknown) => {
      if (isUnsupported(error)) throw error;
      unreadable.push(error instanceof OpenError ? error.message : describeError(error));
    });
    if (!superblock) continue;
    const { mirrorUuid } = superblock;
    byUuid.set(mirrorUuid, [...(byUuid.get(mirrorUuid) ?? []), { path, superblock }]);
  }
  const mirrors = [...byUuid.values()].map((found) => {
    const superblocks = found.map(({ superblock }) => superblock);
    const newest = superblocks.reduce((a, b) => (b.sequence > a.sequence ? b : a));
    const unsearched = newest.legs
      .filter(
        ({ uuid, state }) =>
          state === 'in-sync' && !superblocks.some(({ legUuid }) => legUuid === uuid),
      )
      .map(({ name }) => name)
      .filter((name) => !(isAllDisks && name.startsWith('/dev/')));
    return { name: newest.mirrorName, legs: found.map(({ path }) => path), unsearched };
  });
  return { mirrors, unreadable };
}

async function readSuperblock(path: string): Promise<Superblock | undefined> {
  const device = await openLegReadOnly(path, createNodeLoop());
  try {
    const [found] = await readLegsMetadata([
      { device, knownSectors: await searchMetadataEnd(device) },
    ]);
    return found?.kind === 'superblock' ? found.superblock : undefined;
  } finally {
    await device.close();
  }
}

/**
 * Returns the disks and partitions of this host. Omits empty devices, `attached` devices with their
 * partitions, and devices that another one is stacked on, such as the paths of a multipath device.
 */
function listBlockDevices(attached: readonly string[]): readonly string[] {
  const isCandidate = (name: string): boolean => {
    const dir = join(SYSFS_BLOCK_DIR, name);
    if (attached.includes(`/dev/${name.replace(/p\d+$/, '')}`)) return false;
    try {
      const isEmpty = Number(readFileSync(join(dir, 'size'), 'utf8')) === 0;
      return !isEmpty && readdirSync(join(dir, 'holders')).length === 0;
    } catch {
      // The device has just been removed.
      return false;
    }
  };
  // sysfs writes a slash in a device name, as in cciss/c0d0, as an exclamation mark.
  return listDirectory(SYSFS_BLOCK_DIR)
    .filter(isCandidate)
    .map((name) => `/dev/${name.replaceAll('!', '/')}`);
}

function expandDirectory(place: string): readonly string[] {
  if (statSync(place, { throwIfNoEntry: false })?.isDirectory() !== true) return [place];
  const byTarget = new Map<string, string>();
  for (const path of listDirectory(place).map((name) => join(place, name))) {
    const stats = statSync(path, { throwIfNoEntry: false });
    if (stats?.isFile() || stats?.isBlockDevice()) byTarget.set(realpathSync(path), path);
  }
  return [...byTarget.values()];
}

function listDirectory(dir: string): readonly string[] {
  try {
    return readdirSync(dir).sort();
  } catch (error) {
    throw openErrorToControlError(toOpenError(dir, error));
  }
}
