/*
 * Mounts one filesystem of an untrusted image. The host sets every option, and only root may enter.
 *
 * No mount option overrides the permissions of an ext4 or XFS root directory, so they are changed in
 * the overlay. The filesystem appears at its mount point only afterward, as a bind mount. It is never
 * mounted a second time, because the journal can restore a superblock with the image's own options.
 */

import {
  chmodSync,
  chownSync,
  closeSync,
  mkdirSync,
  openSync,
  readSync,
  statSync,
  writeSync,
} from 'node:fs';
import { dirname } from 'node:path';
import { crc32c } from '../../../core/base/crc32c.ts';
import { ControlError } from '../../../core/control/error.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { run, tryRun } from './programs.ts';
import type { Volume } from './volumes.ts';

const FLAGS = ['nosuid', 'nodev', 'noexec', 'nosymfollow'];
/**
 * The types that can be mounted, with their options. Other types can choose options or devices of the
 * host in their superblocks. For example, btrfs finds its devices by the UUID in the image.
 */
const TYPE_OPTIONS = new Map([
  ...['ext2', 'ext3', 'ext4'].map((type) => [type, 'errors=remount-ro'] as const),
  ...['vfat', 'exfat'].map((type) => [type, 'errors=remount-ro,umask=077'] as const),
  // XFS refuses a UUID that is already mounted.
  ['xfs', 'nouuid,noquota'],
]);
const USE_GUEST = 'Read it in a virtual machine';

/** The position and size of `struct ext4_super_block`, and the offsets of its fields. */
const EXT4 = {
  OFFSET: 1024,
  BYTES: 1024,
  s_journal_dev: 0xe4,
  s_default_mount_opts: 0x100,
  s_mount_opts: 0x200,
  s_usr_quota_inum: 0x240,
  s_checksum: 0x3fc,
};
/** EXT4_DEFM_XATTR_USER and EXT4_DEFM_ACL, which mke2fs sets too. */
const EXT4_DEFAULT_MOUNT_OPTS = 0x0c;

/**
 * Mounts a volume read-only at `path`.
 * @param staging a mount point that other users cannot reach
 * @throws Error whose message is only the reason. `path` is then not mounted.
 */
export function mountFilesystem({ device, type }: Volume, staging: string, path: string): void {
  const options = TYPE_OPTIONS.get(type);
  if (options === undefined)
    throw new ControlError('unsupported', `an untrusted ${type} is unsafe to mount. ${USE_GUEST}`);
  if (type.startsWith('ext')) resetExt4Options(device);
  const mount = (mode: string) => {
    const all = `--options=${mode},${FLAGS.join()},${options}`;
    run('mount', '--internal-only', `--types=${type}`, all, device, staging);
  };
  mkdirSync(staging, { recursive: true });
  try {
    if (isPrivate(dirname(path))) mount('ro');
    else mountWithPrivateRoot(mount, staging);
    // A kernel ignores the flags that it does not know.
    const actual = run('findmnt', '--noheadings', '--output=VFS-OPTIONS', staging)
      .join()
      .split(',');
    const missing = ['ro', ...FLAGS].find((flag) => !actual.includes(flag));
    if (missing !== undefined)
      throw new ControlError('unsupported', `this kernel cannot enforce ${missing}. ${USE_GUEST}`);
    run('mount', '--mkdir', '--bind', staging, path);
  } finally {
    tryRun('umount', staging);
  }
}

function mountWithPrivateRoot(mount: (mode: string) => void, root: string): void {
  try {
    mount('rw');
    tryRun('chattr', '-ia', root);
    chownSync(root, 0, -1);
    // This also clears the mask of an ACL.
    chmodSync(root, 0o700);
    mount('remount,ro');
  } catch (error) {
    const remedy =
      'If the filesystem is damaged, try a mount point in a private directory, such as /root/old';
    throw new ControlError('io', `${describeError(error)}. ${remedy}`);
  }
}

function isPrivate(directory: string): boolean {
  const { uid, mode } = statSync(directory);
  return uid === 0 && (mode & 0o077) === 0;
}

/**
 * Removes the mount options from the superblock in the overlay, because some, such as `journal_path`,
 * cannot be overridden. Refuses an external journal, which would be a device of the host.
 */
function resetExt4Options(device: string): void {
  const fd = openSync(device, 'rs+');
  try {
    const original = Buffer.alloc(EXT4.BYTES);
    readSync(fd, original, { position: EXT4.OFFSET });
    if (original.readUInt32LE(EXT4.s_journal_dev) !== 0)
      throw new ControlError('unsupported', `its journal is on another device. ${USE_GUEST}`);
    const block = Buffer.from(original).fill(0, EXT4.s_mount_opts, EXT4.s_usr_quota_inum);
    block.writeUInt32LE(EXT4_DEFAULT_MOUNT_OPTS, EXT4.s_default_mount_opts);
    if (block.equals(original)) return;
    // A CRC is linear, so this keeps a valid checksum valid, and an invalid one invalid.
    const change = crc32c(original, 0, EXT4.s_checksum) ^ crc32c(block, 0, EXT4.s_checksum);
    block.writeInt32LE(block.readInt32LE(EXT4.s_checksum) ^ change, EXT4.s_checksum);
    writeSync(fd, block, 0, EXT4.BYTES, EXT4.OFFSET);
  } finally {
    closeSync(fd);
  }
}
