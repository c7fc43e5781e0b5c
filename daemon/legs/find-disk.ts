/**
 * Finds the disk of a leg by the UUID in its superblock, as `mdadm --incremental` does. The kernel
 * names disks in the order of detection, and a disk that returns while the daemon still has its old
 * node open always gets a new name.
 *
 * udev gives each disk with a superblock a link with the leg's UUID (systemd/udev). The links only
 * say where to look: the superblock is verified when the leg is used. Everything here except
 * `findDisk` reads only /dev and /sys, so a hung disk cannot block it.
 */
import { readdir, realpath, stat } from 'node:fs/promises';
import { join } from 'node:path';
import { formatDeviceNumber } from '../../core/base/device-number.ts';
import { fallBackOn, isSystemError } from '../../core/base/expected-errors.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import type { LegRecord } from '../../core/mirror/superblock/update.ts';
import { hasMedium } from '../host/files/block-device-info.ts';
import { readPathIdentity } from './identity.ts';
import { openFileDevice } from '../host/files/open-file.ts';
import { describeError } from '../host/os/system-error.ts';
import { tryReadFile } from '../host/os/try-read.ts';
import { readLegsMetadata } from './metadata-io.ts';
import { LegTimeouts } from './timeouts.ts';

const LINK_DIR = '/dev/disk/by-id';
const LINK_PREFIX = 'dmiod-leg-';
const REMOVED_PREFIX = `${LINK_PREFIX}removed-`;

/** `deviceSectors` is 0 or absent for a leg that has no superblock. */
export type SoughtLeg = Pick<LegRecord, 'uuid' | 'path' | 'deviceSectors'>;

export function getLegLink({ uuid = '' }: SoughtLeg): string {
  return join(LINK_DIR, LINK_PREFIX + uuid);
}

/** Returns true if udev can find the leg. `/missing/UUID` stands for a path that is unknown. */
function isFoundByUuid({ path, deviceSectors = 0 }: SoughtLeg): boolean {
  return deviceSectors > 0 && /^\/(dev|missing)\//.test(path);
}

/**
 * Returns the path at which to open a leg. That is the recorded path, unless the leg is not there and
 * udev has found it elsewhere. Returns null if the leg is absent and its path now leads to another
 * leg, which must not be opened, because the lock could make the start of another mirror fail.
 * @param lastRun the incarnation that this host last ran, which tells a leg from its older clone
 */
export async function findDisk(
  leg: SoughtLeg,
  loop: Loop,
  lastRun?: string,
): Promise<string | null> {
  const { uuid, path, deviceSectors } = leg;
  if (!isFoundByUuid(leg)) return path;
  const [current, recorded] = await Promise.all([resolveLink(getLegLink(leg)), resolveLink(path)]);
  if (recorded === null) return current ?? path;
  if (current === recorded || (current === null && !(await isLinkedLeg(recorded)))) return path;
  const found = await peekMetadata(path, loop, deviceSectors);
  if (found.kind !== 'superblock' || found.superblock.legUuid !== uuid) return current;
  if (current === null || lastRun === undefined) return path;
  // One of the two disks is a clone. The leg is the one that this host has written more recently.
  const rank = (metadata: LegMetadata): number =>
    metadata.kind === 'superblock' && metadata.superblock.run === lastRun
      ? metadata.superblock.sequence
      : 0;
  return rank(await peekMetadata(current, loop, deviceSectors)) > rank(found) ? current : path;
}

/**
 * Returns a value that changes whenever the disk of a leg is connected, or null while no such disk is
 * connected. `isLinked` is true if udev has recognized the disk as this leg.
 */
export async function sightDisk(
  leg: SoughtLeg,
): Promise<{ readonly id: string; readonly isLinked: boolean } | null> {
  const link = getLegLink(leg);
  for (const path of isFoundByUuid(leg) ? [link, leg.path] : [leg.path]) {
    if (!path.startsWith('/dev/')) continue;
    const stats = await stat(path, { bigint: true }).catch(fallBackOn(isSystemError, null));
    if (stats === null || (stats.isBlockDevice() && !hasMedium(stats.rdev))) continue;
    const key = (await readPathIdentity(path)) ?? stats.rdev;
    return { id: `${path} ${key}`, isLinked: path === link };
  }
  return null;
}

/**
 * Returns true if the disk of a leg is connected. With udev, a leg that has a superblock counts only
 * when its link exists, because its path may be the name of another disk.
 */
export async function isConnected(leg: SoughtLeg, hasUdev: boolean): Promise<boolean> {
  const disk = await sightDisk(leg);
  return disk !== null && (disk.isLinked || !hasUdev || !isFoundByUuid(leg));
}

/** Returns the nodes of the disks that udev has recognized as legs of a mirror, except removed legs. */
export async function listLinkedDisks(mirrorUuid: string): Promise<readonly string[]> {
  const links = (await listLinks()).filter((name) => !name.startsWith(REMOVED_PREFIX));
  const nodes = links.map(async (name) => {
    const node = await resolveLink(join(LINK_DIR, name));
    if (node === null) return [];
    const stats = await stat(node, { bigint: true }).catch(fallBackOn(isSystemError, null));
    const entry = stats && tryReadFile(`/run/udev/data/b${formatDeviceNumber(stats.rdev)}`);
    return entry?.includes(`E:DMIOD_MIRROR_UUID=${mirrorUuid}\n`) ? [node] : [];
  });
  return (await Promise.all(nodes)).flat();
}

/** Resolves only a path in /dev, because a leg file may be on a hung filesystem. */
export async function resolveDiskNode(path: string): Promise<string | null> {
  return path.startsWith('/dev/') ? resolveLink(path) : null;
}

async function isLinkedLeg(node: string): Promise<boolean> {
  const links = await listLinks();
  return (await Promise.all(links.map((n) => resolveLink(join(LINK_DIR, n))))).includes(node);
}

async function listLinks(): Promise<string[]> {
  const names = await readdir(LINK_DIR).catch(fallBackOn(isSystemError, []));
  return names.filter((name) => name.startsWith(LINK_PREFIX));
}

function resolveLink(path: string): Promise<string | null> {
  return realpath(path).catch(fallBackOn(isSystemError, null));
}

/**
 * Returns the metadata at the end of `path` without taking a lock, so that the leg may be in use by
 * another program. A path that cannot be opened, or exceeds the default leg timeout,
 * yields `invalid`.
 * @param knownSectors the size of the leg when its metadata was written, in case it has grown since
 */
export async function peekMetadata(
  path: string,
  loop: Loop,
  knownSectors: number | undefined,
): Promise<LegMetadata> {
  const peek = async (): Promise<LegMetadata> => {
    const device = await openFileDevice(path, { loop, readOnly: true, exclusive: false });
    try {
      const [found] = await readLegsMetadata([{ device, knownSectors }]);
      return found ?? { kind: 'none' };
    } finally {
      await device.close();
    }
  };
  try {
    return await new LegTimeouts().run(path, peek);
  } catch (error) {
    return { kind: 'invalid', reason: describeError(error) };
  }
}
