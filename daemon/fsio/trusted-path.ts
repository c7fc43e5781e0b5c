/** Where a path leads: who may write to a folder on the way could lead us anywhere by a symbolic link. */
import { constants } from 'node:fs';
import { lstat, readlink } from 'node:fs/promises';
import { join, resolve } from 'node:path';
import { getErrorCode } from '../os/system-error.ts';
import { OpenError } from './open-error.ts';

/** As the kernel. */
const MAXSYMLINKS = 40;

/**
 * The path without symbolic links. Only those of root (/dev/disk/by-id) and of our own user are followed: the rule of
 * fs.protected_symlinks, but in every folder. Undefined: it leads through /proc, whose links have no names.
 * @throws OpenError permission: somebody else's link
 */
export async function resolveTrustedPath(
  path: string,
  ourUid = process.geteuid?.(),
): Promise<string | undefined> {
  const remaining = resolve(path).split('/').filter(Boolean);
  let resolved = '/';
  let links = 0;
  for (let name = remaining.shift(); name !== undefined; name = remaining.shift()) {
    const next = join(resolved, name);
    if (next === '/proc') return undefined;
    // Nothing is there yet: it will be made here.
    const stats = await lstat(next).catch((error: unknown) => {
      if (getErrorCode(error) === 'ENOENT') return null;
      throw error;
    });
    if (stats === null || (stats.mode & constants.S_IFMT) !== constants.S_IFLNK) {
      resolved = next;
      continue;
    }
    if (stats.uid !== 0 && stats.uid !== ourUid) {
      const reason = `${next} is a symbolic link owned by another user (uid ${stats.uid})`;
      throw new OpenError(
        'permission',
        `${path} cannot be opened safely: ${reason}. Specify the target of the link instead`,
      );
    }
    links += 1;
    if (links > MAXSYMLINKS) throw new OpenError('failed', `${path} has too many symbolic links`);
    const target = await readlink(next);
    if (target.startsWith('/')) resolved = '/';
    remaining.unshift(...target.split('/').filter((part) => part !== '' && part !== '.'));
  }
  return resolved;
}

/**
 * Holds what was opened against where the path led to before: a link may have come in between.
 * @throws OpenError busy
 */
export async function verifyOpenedPath(path: string, resolved: string, fd: number): Promise<void> {
  // Without /proc nothing can be opened: the engine says so.
  const actual = await readlink(`/proc/self/fd/${fd}`).catch(() => resolved);
  if (foldCase(actual) === foldCase(resolved)) return;
  throw new OpenError('busy', `${path} was replaced while it was being opened`);
}

/** FAT finds a file by other letters than its own. */
function foldCase(path: string): string {
  return path.normalize('NFKD').toLowerCase();
}
