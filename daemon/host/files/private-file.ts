// Keeps other users from reading a file that holds the content of a disk.
import fs from 'node:fs';
import { readlink, stat } from 'node:fs/promises';
import { dirname } from 'node:path';
import { promisify } from 'node:util';
import { ignore, isSystemError } from '../../../core/base/expected-errors.ts';

const { S_IRWXG, S_IRWXO, S_IXGRP, S_IXOTH } = fs.constants;
const fchmod = promisify(fs.fchmod);
const fchown = promisify(fs.fchown);
const fstat = promisify(fs.fstat);

/**
 * Removes all access of the group and of others from an open file. Returns false if they can still open
 * it, as on FAT, which refuses or ignores the change.
 * @param takesOwnership also takes the file from an owner other than root and this process
 */
export async function makeFilePrivate(fd: number, takesOwnership: boolean): Promise<boolean> {
  const hasOtherOwner = (stats: fs.Stats): boolean => takesOwnership && !hasTrustedOwner(stats);
  const isShared = ({ mode }: fs.Stats): boolean => (mode & (S_IRWXG | S_IRWXO)) !== 0;
  const before = await fstat(fd);
  if (hasOtherOwner(before))
    await fchown(fd, process.geteuid?.() ?? 0, -1).catch(ignore(isSystemError));
  if (isShared(before)) await fchmod(fd, before.mode & 0o700).catch(ignore(isSystemError));

  const after = await fstat(fd);
  if (!hasOtherOwner(after) && !isShared(after)) return true;
  return isInPrivateDirectory(await readlink(`/proc/self/fd/${fd}`));
}

function hasTrustedOwner({ uid }: fs.Stats): boolean {
  return uid === 0 || uid === process.geteuid?.();
}

/** Returns true if other users cannot enter one of the directories above `path`. */
async function isInPrivateDirectory(path: string): Promise<boolean> {
  const directory = dirname(path);
  if (directory === path) return false;
  const stats = await stat(directory);
  const isPrivate = hasTrustedOwner(stats) && (stats.mode & (S_IXGRP | S_IXOTH)) === 0;
  return isPrivate || isInPrivateDirectory(directory);
}
