// Parses the kernel's mount table, /proc/self/mountinfo (see proc_pid_mountinfo(5)).
import { readFileSync } from 'node:fs';

export interface Mount {
  readonly id: string;
  readonly parentId: string;
  /** The peer group with which this mount shares mounts and unmounts below it, or null. */
  readonly peerGroup: string | null;
  /** The peer group from which this mount only receives them, or null. */
  readonly master: string | null;
  /**
   * The device number, such as `8:17`. Filesystems such as btrfs report an anonymous number that
   * belongs to no disk.
   */
  readonly device: string;
  /** The directory of the filesystem that is mounted, which is `/` except for a bind mount. */
  readonly root: string;
  readonly mountPoint: string;
  /** The type of the filesystem, such as `ext4`. */
  readonly type: string;
  /** The mount source, such as `/dev/sda2`. */
  readonly source: string;
  /** The directory that receives the writes to an overlayfs, or null. */
  readonly upperDir: string | null;
  /** The flag of this mount. A mount namespace has its own copy of it. */
  readonly isMountReadOnly: boolean;
  /** The flag of the filesystem, which all of its mounts share. */
  readonly isFilesystemReadOnly: boolean;
}

/**
 * Returns the mounts that are listed in the text of a mountinfo file. Incomplete lines are skipped.
 */
export function parseMounts(text: string): readonly Mount[] {
  return text.split('\n').flatMap((line) => {
    const fields = line.split(' ').map(unescapeOctal);
    const [id, parentId = '', device, root = '/', mountPoint, mountOptions = ''] = fields;
    // A `-` ends the optional fields, and is followed by the filesystem's type, source and options.
    const [type = '', source = '', options = ''] = fields.slice(fields.indexOf('-') + 1);
    if (id === undefined || device === undefined || mountPoint === undefined) return [];
    const findTag = (tag: string): string | null =>
      fields
        .slice(6, fields.indexOf('-'))
        .find((field) => field.startsWith(tag))
        ?.slice(tag.length) ?? null;
    const peerGroup = findTag('shared:');
    const master = findTag('master:');
    const flags = {
      isMountReadOnly: mountOptions.split(',').includes('ro'),
      isFilesystemReadOnly: options.split(',').includes('ro'),
    };
    // This uses the undecoded line, in which a comma or a space inside the path is still escaped.
    const upper = /,upperdir=([^, ]+)\S*$/.exec(line)?.[1];
    const upperDir = upper === undefined ? null : unescapeOctal(upper);
    const place = { device, root, mountPoint, type, source, upperDir };
    return [{ id, parentId, peerGroup, master, ...place, ...flags }];
  });
}

/** Returns the mounts of this process's namespace, without touching a filesystem that may hang. */
export function listMounts(): readonly Mount[] {
  return parseMounts(readFileSync('/proc/self/mountinfo', 'utf8'));
}

/** Returns the innermost mount point above an absolute path, without resolving symbolic links. */
export function findMountPoint(mounts: readonly Mount[], path: string): string {
  return mounts
    .map(({ mountPoint }) => mountPoint)
    .filter((mountPoint) => `${path}/`.startsWith(`${mountPoint}/`))
    .reduce((longest, next) => (next.length > longest.length ? next : longest), '/');
}

/** Decodes the octal escapes that /proc uses in names, such as `\040` for a space. */
export function unescapeOctal(text: string): string {
  return text.replace(/\\([0-7]{3})/g, (_, code: string) => String.fromCharCode(parseInt(code, 8)));
}
