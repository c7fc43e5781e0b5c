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
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { peekMetadata } from '../../legs/peek-metadata.ts';
import { tryReadDir } from '../../os/disk-users.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import { listDevicePaths, listLegs, withLegs, type DeviceSpec } from '../../table/spec.ts';

const LINK_DIR = '/dev/disk/by-id';
const LINK_PREFIX = 'dmiod-leg-';

interface LocatedLegs {
  /** The recorded spec, with the current paths of the legs. */
  readonly spec: DeviceSpec;
  /** The paths to open, including a log device. Legs that the record does not own are omitted. */
  readonly paths: readonly string[];
  /** The current paths of the legs that are recorded as failed, missing or stale. */
  readonly inactiveLegs: readonly string[];
  /** The recorded paths of the absent legs whose names now belong to other mirrors' legs. */
  readonly displaced: readonly string[];
}

/**
 * Returns where the legs of a recorded device are now. The recorded paths are used unchanged unless
 * `usesSuperblocks` is true.
 */
export async function locateLegs(
  record: DeviceRecord,
  usesSuperblocks: boolean,
  loop: Loop,
): Promise<LocatedLegs> {
  const legs = record.mirror?.legs ?? [];
  const isOwned = (path: string): boolean => !isUnconfirmedKey(record.keys[path]);
  const renamed = await findRenamedDisks(
    legs.filter(({ path }) => usesSuperblocks && isOwned(path)),
    loop,
  );
  const locate = (path: string): readonly string[] => {
    const current = renamed.get(path);
    return current === null ? [] : [current ?? path];
  };
  const located = listLegs(record.spec).flatMap((leg) =>
    locate(leg.path).map((path) => ({ ...leg, path })),
  );
  const paths = [...new Set(listDevicePaths(record.spec).filter(isOwned).flatMap(locate))];
  return {
    spec: withLegs(record.spec, located),
    paths,
    inactiveLegs: legs.flatMap(({ path, state }) => (isActiveState(state) ? [] : locate(path))),
    displaced: [...renamed.keys()].filter(
      (path) => renamed.get(path) === null && !paths.includes(path),
    ),
  };
}

/**
 * Maps the recorded path of each renamed leg to its current path. The value is null if the leg is
 * absent and another leg has taken its name. That path must not be opened, because the lock could
 * make the start of another mirror fail.
 */
async function findRenamedDisks(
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
      // eslint-disable-next-line no-restricted-syntax -- a link in /dev
      disks.set(name.slice(LINK_PREFIX.length), realpathSync(join(LINK_DIR, name)));
    } catch {
      // The disk has just been removed.
    }
  }
  return disks;
}
