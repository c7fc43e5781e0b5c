/**
 * Finds the other block devices that carry the UUID of a mirror's content, such as a replaced disk
 * or a clone, for `dmio status` and `dmio doctor`. The host can mount such a device in place of the
 * mirror. The search uses udev's database and reads no disk, so a hung disk cannot block it.
 */
import { join } from 'node:path';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { listDiskMounts } from '../../../daemon/host/os/disk-users.ts';
import { tryReadDir, tryReadFile, tryRealpath } from '../../../daemon/host/os/try-read.ts';

export interface ContentCopy {
  readonly name: string;
  /** The device node of the copy. */
  readonly path: string;
  /** True if the copy has a dmiod superblock, so that udev hides its content from the host. */
  readonly isHidden: boolean;
  readonly finding: string;
  readonly remedy: string;
}

type Mirror = Pick<DeviceStatus, 'name' | 'state' | 'attached' | 'role'> & {
  readonly legs: readonly { readonly leg: string }[];
};

interface UdevDevice {
  readonly path: string;
  /** The node of the whole disk if this is a partition, and otherwise `path`. */
  readonly disk: string;
  readonly sysfsDir: string;
  readonly properties: ReadonlyMap<string, string>;
}

/**
 * Returns the copies of the content of each of `mirrors`. The legs of `mirrors` are never copies.
 * @param root the directory that contains /run, /sys and /proc, which tests replace
 */
export function findContentCopies(mirrors: readonly Mirror[], root = '/'): readonly ContentCopy[] {
  const devices = listUdevDevices(root);
  // The legs of a forwarder are names from another host, which must not hide a disk of this one.
  const legPaths = mirrors.map(({ legs, role }) =>
    role === 'forward' ? [] : legs.map(({ leg }) => resolveDiskPath(leg)),
  );
  const allLegs = new Set(legPaths.flat());
  // Legs, attached snapshots and the paths of a multipath device are no rivals, nor are their partitions.
  const ignored = new Set(
    devices
      .filter(
        ({ properties }) =>
          properties.has('DMIOD_SNAPSHOT') || properties.get('DM_MULTIPATH_DEVICE_PATH') === '1',
      )
      .map(({ path }) => path)
      .concat([...allLegs]),
  );
  const others = devices.filter(({ path, disk }) => !ignored.has(path) && !ignored.has(disk));
  const legDisks = devices.filter(({ path }) => allLegs.has(path));
  return mirrors.flatMap((mirror, i) => {
    // Prefer the attached device, because udev does not notice when the content of a leg changes.
    const own = devices.filter(({ path, disk }) =>
      mirror.attached.length > 0 ? mirror.attached.includes(disk) : legPaths[i]?.includes(path),
    );
    const ids = new Set(own.flatMap((device) => getContentId(device) ?? []));
    const copies = others.filter(
      (device) => !own.includes(device) && ids.has(getContentId(device) ?? ''),
    );
    return copies
      .filter(({ path, disk }) => path === disk || !copies.some((copy) => copy.path === disk))
      .flatMap((copy) => describeCopy(mirror, copy, findTwin(copy, legDisks), root) ?? []);
  });
}

/** Returns the path of the leg that has the same superblock as `copy`, if there is one. */
function findTwin(copy: UdevDevice, legs: readonly UdevDevice[]): string | undefined {
  const uuid = copy.properties.get('DMIOD_LEG_UUID');
  if (uuid === undefined) return undefined;
  return legs.find(({ properties }) => properties.get('DMIOD_LEG_UUID') === uuid)?.path;
}

/**
 * Returns the report for one copy. Erasing a copy is suggested only while the mirror is in sync,
 * because the copy may otherwise be one of its legs under a new name, or the only good data. It is
 * never suggested for a copy with a `twin`, because a clone looks like a second path to the leg itself.
 * Nor is it suggested for a visible loop device, which can be a view of the data on a leg.
 */
function describeCopy(
  { name, state }: Mirror,
  { path, disk: whole, sysfsDir, properties }: UdevDevice,
  twin: string | undefined,
  root: string,
): ContentCopy | null {
  const isHidden = properties.has('DMIOD_LEG_UUID');
  const disk = shellQuote(path);
  const erase = `wipefs -a ${disk}${isHidden ? ` && dmio zero-superblock ${disk}` : ''}`;
  if (isHidden) {
    if (state !== 'in-sync') return null;
    if (twin !== undefined) {
      const finding = `${path} is either a clone of leg ${twin} of ${name}, or a second path to that disk`;
      const remedy = 'Disconnect it. Do not erase it while both are connected';
      return { name, path, isHidden, finding, remedy };
    }
    const finding = `${path} is not a leg of ${name}, but holds a copy of its data, which udev hides`;
    return { name, path, isHidden, finding, remedy: `To erase the copy, run: ${erase}` };
  }
  const mounts = listDiskMounts(sysfsDir, root).map((mount) => mount.path);
  const finding =
    `${path} has the same UUID as the data on ${name}, so the host can use it in place of the ` +
    `mirror${mounts.length === 0 ? '' : `. It is mounted on ${mounts.join(', ')}`}`;
  const steps = mounts.length === 0 ? '' : 'save the files that you need, unmount it, and ';
  const remedy = properties.has('DMIOD_NAME')
    ? `To avoid that, run: dmio detach ${disk}`
    : whole.startsWith('/dev/loop')
      ? `To disconnect it, ${steps}run: losetup -d ${whole}`
      : state === 'in-sync'
        ? `Disconnect it. To erase it instead, ${steps}run: ${erase}`
        : `Disconnect it, but do not erase it until ${name} is in sync`;
  return { name, path, isHidden, finding, remedy };
}

/**
 * Returns the UUID of a device's filesystem, volume or partition table. The members of an md array or
 * a Btrfs filesystem share one UUID, so the member's own UUID is appended.
 */
function getContentId({ path, disk, properties }: UdevDevice): string | undefined {
  if (properties.has('DMIOD_LEG_UUID')) return properties.get('DMIOD_CONTENT_ID');
  const uuid = properties.get('ID_FS_UUID');
  if (uuid !== undefined) return uuid + (properties.get('ID_FS_UUID_SUB') ?? '');
  return path === disk ? properties.get('ID_PART_TABLE_UUID') : undefined;
}

/** Returns the block devices in udev's database, which has a file such as `b8:16` for each. */
function listUdevDevices(root: string): readonly UdevDevice[] {
  const database = join(root, 'run/udev/data');
  const readNode = (dir: string): string | undefined =>
    /^DEVNAME=(.+)$/m.exec(tryReadFile(join(dir, 'uevent')) ?? '')?.[1];
  return tryReadDir(database).flatMap((file) => {
    if (!/^b\d+:\d+$/.test(file)) return [];
    const sysfsDir = tryRealpath(join(root, 'sys/dev/block', file.slice(1)));
    const node = readNode(sysfsDir);
    if (node === undefined) return [];
    const isPartition = tryReadFile(join(sysfsDir, 'partition')) !== undefined;
    const disk = `/dev/${(isPartition ? readNode(join(sysfsDir, '..')) : node) ?? node}`;
    const lines = [...(tryReadFile(join(database, file)) ?? '').matchAll(/^E:(\w+)=(.+)$/gm)];
    const properties = new Map(lines.map(([, key = '', value = '']) => [key, value]));
    return [{ path: `/dev/${node}`, disk, sysfsDir, properties }];
  });
}

/** Resolves only paths in /dev, because a leg file may be on a hung filesystem. */
function resolveDiskPath(leg: string): string {
  return leg.startsWith('/dev/') ? tryRealpath(leg) : leg;
}
