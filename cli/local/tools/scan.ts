/**
 * Finds the legs of mirrors by their superblocks, for `dmio assemble --scan` and `dmio status`. The search takes no
 * locks and writes nothing. A path that is stored in a superblock is untrusted and is never opened.
 */
import { readdirSync, readFileSync, realpathSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import {
  locateSuperblocks,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
} from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  pickNewerCopy,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { openErrorToControlError } from '../../../daemon/host/files/classify-open-error.ts';
import { toOpenError } from '../../../daemon/host/files/open-error.ts';
import { searchMetadataEnd } from '../../../daemon/legs/former-end.ts';
import { readLegsMetadata } from '../../../daemon/legs/metadata-io.ts';
import { readProgramOutput } from '../../../daemon/host/os/programs.ts';
import { tryReadFile } from '../../../daemon/host/os/try-read.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { OpenError } from '../../../daemon/host/files/open-error.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { openLegReadOnly } from '../../../daemon/legs/open-leg.ts';
import { isUnsupported } from '../../../core/control/formats.ts';

const SYSFS_BLOCK_DIR = '/sys/class/block';

const GLANCE_TIMEOUT_MS = 5000;

interface FoundLeg {
  readonly path: string;
  readonly superblock: Superblock;
}

interface FoundMirror {
  readonly name: string;
  readonly legs: string[];
  /** `legs` without the disks that have left the mirror, and without older clones. */
  readonly currentLegs: readonly string[];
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
  const found: FoundLeg[] = [];
  const unreadable: string[] = [];
  for (const path of new Set(candidates)) {
    const superblock = await readSuperblock(path).catch((error: unknown) => {
      if (isUnsupported(error)) throw error;
      unreadable.push(error instanceof OpenError ? error.message : describeError(error));
    });
    if (superblock) found.push({ path, superblock });
  }
  return { mirrors: groupByMirror(found, isAllDisks), unreadable };
}

/**
 * Returns the mirrors that have a superblock at the end of a disk, and the disks that did not respond.
 * Other processes read the disks, because a process cannot exit while one of its threads waits for a
 * hung disk.
 */
export async function glanceAtDisks(
  disks = listBlockDevices([]).map((path) => ({ path, sectors: readSectors(path) })),
  timeoutMs = GLANCE_TIMEOUT_MS,
): Promise<{ readonly mirrors: readonly FoundMirror[]; readonly silent: readonly string[] }> {
  const silent: string[] = [];
  const reads = disks.map(async ({ path, sectors }): Promise<readonly FoundLeg[]> => {
    const { b } = locateSuperblocks(sectors);
    if (b < 0) return [];
    const range = [`bs=${SECTOR_SIZE}`, `skip=${b}`, `count=${2 * SUPERBLOCK_SECTORS}`];
    const output = await readProgramOutput('dd', [`if=${path}`, ...range], timeoutMs);
    if (output === null) silent.push(path);
    const bytes = output?.stdout;
    if (bytes?.length !== 2 * SUPERBLOCK_BYTES) return [];
    const decode = (at: number) => decodeSuperblock(new Uint8Array(bytes), at, sectors);
    const newer = pickNewerCopy(decode(SUPERBLOCK_BYTES), decode(0));
    // A disk also ends with the superblock of a leg in its last partition.
    const isLeg = newer.kind === 'valid' && newer.superblock.deviceSectors === sectors;
    return isLeg ? [{ path, superblock: newer.superblock }] : [];
  });
  return { mirrors: groupByMirror((await Promise.all(reads)).flat(), true), silent };
}

function groupByMirror(legs: readonly FoundLeg[], isAllDisks: boolean): readonly FoundMirror[] {
  const uuids = new Set(legs.map(({ superblock }) => superblock.mirrorUuid));
  return [...uuids].map((mirrorUuid) => {
    const found = legs.filter(({ superblock }) => superblock.mirrorUuid === mirrorUuid);
    const latest = (a: FoundLeg, b: FoundLeg): FoundLeg =>
      b.superblock.sequence > a.superblock.sequence ? b : a;
    const newest = found.reduce(latest).superblock;
    const listCopies = (uuid: string) => found.filter((leg) => leg.superblock.legUuid === uuid);
    const unsearched = newest.legs
      .filter(({ uuid, state }) => state === 'in-sync' && listCopies(uuid).length === 0)
      .map(({ name }) => name)
      .filter((name) => !(isAllDisks && name.startsWith('/dev/')));
    const currentLegs = newest.legs
      .map(({ uuid }) => listCopies(uuid))
      .flatMap((copies) => (copies.length === 0 ? [] : [copies.reduce(latest).path]));
    return {
      name: newest.mirrorName,
      legs: found.map(({ path }) => path),
      currentLegs,
      unsearched,
    };
  });
}

function readSectors(disk: string): number {
  const name = disk.slice('/dev/'.length).replaceAll('/', '!');
  return Number(tryReadFile(join(SYSFS_BLOCK_DIR, name, 'size')) ?? 0);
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
export function listBlockDevices(
  attached: readonly string[],
  sysfsDir = SYSFS_BLOCK_DIR,
): readonly string[] {
  const isCandidate = (name: string): boolean => {
    const dir = join(sysfsDir, name);
    // A path of native NVMe multipath has no device node (GENHD_FL_HIDDEN in device_add_disk).
    if (tryReadFile(join(dir, 'hidden')) === '1') return false;
    if (attached.includes(`/dev/${name.replace(/p\d+$/, '')}`)) return false;
    try {
      const isEmpty = Number(readFileSync(join(dir, 'size'), 'utf8')) === 0;
      return !isEmpty && readdirSync(join(dir, 'holders')).length === 0;
    } catch (error) {
      if (!isSystemError(error)) throw error;
      // The device has just been removed.
      return false;
    }
  };
  // sysfs writes a slash in a device name, as in cciss/c0d0, as an exclamation mark.
  return listDirectory(sysfsDir)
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
