/* Finds the disks that the Cockpit page offers as legs. */
import { fallBackOn, isOperationalError } from '../../core/base/expected-errors.ts';
import { formatBytes } from '../../core/base/units.ts';
import { runProgram } from './cockpit.ts';

export interface Disk {
  /** The link in /dev/disk/by-id if the disk has one, because /dev/sdX can change at a reboot. */
  readonly path: string;
  /** For example "/dev/sdb: 1.8 TiB, WDC WD20EFZX, contains ext4". */
  readonly label: string;
}

/** A device in the output of `lsblk --json --tree`. */
interface BlockDevice {
  readonly kname: string;
  readonly name: string;
  readonly type: string;
  readonly size: number | null;
  readonly ro: boolean;
  readonly model: string | null;
  readonly fstype: string | null;
  readonly mountpoint: string | null;
  readonly children?: readonly BlockDevice[];
}

const LSBLK = ['lsblk', '--json', '--tree', '--bytes', '--paths', '--output'];
const COLUMNS = 'NAME,KNAME,TYPE,SIZE,RO,MODEL,FSTYPE,MOUNTPOINT';
const FIND_LINKS = ['find', '/dev/disk/by-id', '-type', 'l', '-printf', '%l %p\n'];
/** An extended partition has 1 KiB, and a BIOS boot partition has 1 MiB. */
const MIN_DISK_BYTES = 4 * 2 ** 20;

/**
 * Returns the disks, partitions and logical volumes that are not mounted, have no devices on top of
 * them, and belong to no mirror, array or pool. This is only a preselection, because the daemon
 * checks every leg itself.
 * @throws Error if lsblk fails.
 */
export async function listUnusedDisks(): Promise<Disk[]> {
  const [tree, links] = await Promise.all([
    runProgram([...LSBLK, COLUMNS]),
    // The directory does not exist if no disk has an ID.
    runProgram(FIND_LINKS).catch(fallBackOn(isOperationalError, '')),
  ]);
  const { blockdevices } = JSON.parse(tree) as { blockdevices: readonly BlockDevice[] };
  // lsblk repeats a device under each of its parents.
  const unused = new Map(blockdevices.flatMap(listUnusedLeaves).map((disk) => [disk.kname, disk]));
  return [...unused.values()].map((disk) => ({
    path: findStableLink(disk, links) ?? disk.name,
    label: describeDisk(disk),
  }));
}

function listUnusedLeaves(device: BlockDevice): BlockDevice[] {
  const { kname, type, size, ro, fstype, mountpoint, children = [] } = device;
  if (/^\/dev\/(nbd|zram)/.test(kname) || type === 'rom') return [];
  if (children.length > 0) return children.flatMap(listUnusedLeaves);
  const isMember = fstype?.endsWith('_member') === true;
  return ro || isMember || mountpoint !== null || (size ?? 0) < MIN_DISK_BYTES ? [] : [device];
}

/**
 * Returns the disk's link in /dev/disk/by-id, given lines of the form "../../sdb LINK". Prefers a
 * link with the model and serial number, which are also printed on the disk.
 */
function findStableLink({ kname }: BlockDevice, links: string): string | undefined {
  const prefix = `${kname.replace('/dev', '../..')} `;
  const paths = links
    .split('\n')
    .filter((line) => line.startsWith(prefix))
    .map((line) => line.slice(prefix.length))
    .sort();
  return paths.find((path) => !/\/(wwn-|nvme-eui\.)/.test(path)) ?? paths[0];
}

function describeDisk({ name, size, model, fstype }: BlockDevice): string {
  const facts = [formatBytes(size ?? 0), model?.trim(), fstype && `contains ${fstype}`];
  return `${name}: ${facts.filter(Boolean).join(', ')}`;
}
