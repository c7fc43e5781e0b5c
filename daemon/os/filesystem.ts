import { statfsSync } from 'node:fs';

/**
 * f_type of file systems behind which there is a process or a network: fuse, nfs, cifs, smb2, 9p, ceph.
 * Whatever they are asked may wait for a process that has stopped, and with it all that the thread does.
 */
const REMOTE_FS_MAGICS = new Set([
  0x65735546, 0x6969, 0xff534d42, 0xfe534d42, 0x01021997, 0x00c36400,
]);

export function isRemoteFilesystem(fsMagic: number): boolean {
  return REMOTE_FS_MAGICS.has(fsMagic);
}

/** The f_type of the file system an open file is on; 0: nobody says, as without /proc. */
export function getFilesystemMagic(fd: number): number {
  try {
    return statfsSync(`/proc/self/fd/${fd}`).type;
  } catch {
    return 0;
  }
}
