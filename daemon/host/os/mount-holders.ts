/**
 * Finds the processes that would keep the filesystems of a disk mounted if this process unmounted them.
 *
 * Every mount namespace starts with copies of the host's mounts. An unmount propagates to a copy if the
 * parent of the copy is a peer or a slave of the parent of the original, and if nothing else stays mounted
 * below the copy (mount_namespaces(7)). That is so for an ordinary sandboxed service. It is not so for a
 * private namespace, or for a bind mount elsewhere, such as the volume of a container. The unmount then
 * succeeds, but the filesystem stays in use.
 *
 * A process that cannot be inspected counts as absent.
 */
import { closeSync, openSync, readlinkSync } from 'node:fs';
import { join, relative } from 'node:path';

import { isSystemError } from '../../../core/base/expected-errors.ts';
import { createMountFilter } from './disk-users.ts';
import { listMounts, parseMounts, type Mount } from './mounts.ts';
import { runProgramSync } from './programs.ts';
import { tryReadDir, tryReadFile } from './try-read.ts';

/** Opens a file without any effect on it. Node.js does not define this flag. */
const O_PATH = 0o10000000;

/** Descriptions such as "process 412 (nginx)". */
export interface MountHolders {
  /** The processes whose mount namespace would keep a filesystem mounted. */
  readonly inOtherNamespaces: readonly string[];
  /** The processes with an open file or their working directory there, which make the unmount fail. */
  readonly withOpenFiles: readonly string[];
}

/** @param sysfsDir the directory of the disk in sysfs. Partitions and stacked devices count too. */
export function findMountHolders(sysfsDir: string): MountHolders {
  const isOnDisk = createMountFilter(sysfsDir);
  const own = listMounts();
  const pidsByTable = new Map<string, string[]>();
  for (const pid of tryReadDir('/proc').filter((name) => /^\d+$/.test(name))) {
    const text = tryReadFile(`/proc/${pid}/mountinfo`) ?? '';
    pidsByTable.set(text, [...(pidsByTable.get(text) ?? []), pid]);
  }
  const views = [
    ...[...pidsByTable].map(([text, pids]) => ({ mounts: parseMounts(text), pids, files: [] })),
    ...own.filter(isNamespaceFile).map(readPinnedNamespace),
  ];
  const tables = views.map(({ mounts }) => mounts);
  const remaining = listRemainingMounts(own, tables, isOnDisk);
  const keeping = views.filter(({ mounts }) => mounts.some(({ id }) => remaining.has(id)));
  const users = views.flatMap(({ mounts, pids }) => {
    const onDisk = mounts.filter(isOnDisk);
    return onDisk.length === 0 ? [] : pids.filter((pid) => hasOpenFile(pid, onDisk));
  });
  return {
    inOtherNamespaces: keeping.flatMap(({ pids, files }) => [
      ...pids.map(describeProcess),
      ...files,
    ]),
    withOpenFiles: users.map(describeProcess),
  };
}

/**
 * Returns the IDs of the disk's mounts in `tables` that remain after its mounts in `own` have been
 * unmounted. The IDs of mounts are unique across namespaces.
 */
export function listRemainingMounts(
  own: readonly Mount[],
  tables: readonly (readonly Mount[])[],
  isOnDisk: (mount: Mount) => boolean,
): ReadonlySet<string> {
  const masters = new Map(tables.flat().map(({ peerGroup, master }) => [peerGroup, master]));
  /** Names the place of a mount as seen from its parent's peer group, and from each master above that. */
  const listPlaces = (mount: Mount, table: readonly Mount[]): string[] => {
    const parent = table.find(({ id }) => id === mount.parentId);
    if (parent === undefined) return [];
    const groups = parent.peerGroup === null ? [] : [parent.peerGroup];
    for (let group = parent.master; group !== null && !groups.includes(group);) {
      groups.push(group);
      group = masters.get(group) ?? null;
    }
    const path = join(parent.root, relative(parent.mountPoint, mount.mountPoint));
    return groups.map((group) => `${group}:${path}`);
  };
  const unmounted = own.filter(isOnDisk);
  // An unmount does not propagate from a slave to its master.
  const isShared = ({ parentId }: Mount): boolean =>
    own.some(({ id, peerGroup }) => id === parentId && peerGroup !== null);
  // Other filesystems count too, because one that is mounted below the disk has to go first anyway.
  const places = new Set(own.filter(isShared).map((mount) => listPlaces(mount, own)[0]));
  const disappears = (mount: Mount, table: readonly Mount[]): boolean =>
    listPlaces(mount, table).some((place) => places.has(place)) &&
    table.every(
      (child) =>
        child.parentId !== mount.id ||
        // The kernel moves a mount that covers the whole copy down to the parent.
        child.mountPoint === mount.mountPoint ||
        disappears(child, table),
    );
  const remaining = new Set(tables.flatMap((table) => table.filter(isOnDisk).map(({ id }) => id)));
  for (const { id } of unmounted) remaining.delete(id);
  // A process in a chroot sees only part of its namespace, so one table that shows the propagation suffices.
  for (const table of tables)
    for (const mount of table.filter(isOnDisk))
      if (disappears(mount, table)) remaining.delete(mount.id);
  return remaining;
}

function isNamespaceFile({ type, root }: Mount): boolean {
  return type === 'nsfs' && root.startsWith('mnt:');
}

/** Reads the mounts of a namespace that a bind mount keeps alive, as after `unshare --mount=FILE`. */
function readPinnedNamespace({ mountPoint }: Mount) {
  const args = [`--mount=${mountPoint}`, 'cat', '/proc/self/mountinfo'];
  const mounts = parseMounts(runProgramSync('nsenter', args).stdout);
  return { mounts, pids: [], files: [`the namespace file ${mountPoint}`] };
}

function hasOpenFile(pid: string, mounts: readonly Mount[]): boolean {
  const links = ['cwd', 'root', 'exe', ...tryReadDir(`/proc/${pid}/fd`).map((fd) => `fd/${fd}`)];
  return links.some((name) => {
    const link = `/proc/${pid}/${name}`;
    try {
      // Compare the path first, so that no other filesystem, which may hang, is touched.
      const path = `${readlinkSync(link)}/`;
      if (!mounts.some(({ mountPoint }) => path.startsWith(join(mountPoint, '/')))) return false;
      const mountId = readMountId(link);
      return mounts.some(({ id }) => id === mountId);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      return false;
    }
  });
}

/** The path alone can mislead, because it may lead to a directory that a mount has covered since. */
function readMountId(path: string): string | undefined {
  const fd = openSync(path, O_PATH);
  try {
    return /^mnt_id:\s*(\d+)/m.exec(tryReadFile(`/proc/self/fdinfo/${fd}`) ?? '')?.[1];
  } finally {
    closeSync(fd);
  }
}

/** Returns a description such as "process 412 (nginx)". */
function describeProcess(pid: string): string {
  return `process ${pid} (${tryReadFile(`/proc/${pid}/comm`) ?? 'exited'})`;
}
