// Identifies the type of filesystem on which an open file is stored.

import { statfsSync } from 'node:fs';

/** The statfs(2) magic numbers of FUSE, NFS, CIFS, SMB2, 9p and Ceph. */
const REMOTE_FS_MAGICS = new Set([
  0x65735546, 0x6969, 0xff534d42, 0xfe534d42, 0x01021997, 0x00c36400,
]);

/**
 * Returns true for a filesystem that is served by another process or over a network. Any call on
 * such a filesystem can block the calling thread indefinitely if the server hangs.
 */
export function isRemoteFilesystem(fsMagic: number): boolean {
  return REMOTE_FS_MAGICS.has(fsMagic);
}

/**
 * Returns the statfs(2) `f_type` of an open file, or 0 if it is unavailable, for example without
 * /proc.
 */
export function getFilesystemMagic(fd: number): number {
  try {
    return statfsSync(`/proc/self/fd/${fd}`).type;
  } catch {
    return 0;
  }
}
