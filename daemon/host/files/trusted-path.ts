/**
 * Protects against symbolic link attacks. Any user with write access to a directory in a path could
 * otherwise redirect the daemon to an arbitrary file. The caller resolves the path with
 * `resolveTrustedPath`, opens it, and then calls `verifyOpenedPath`. leg-path.ts does that for legs.
 */
import { constants } from 'node:fs';
import { lstat, readlink } from 'node:fs/promises';
import { join, resolve } from 'node:path';
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { getErrorCode } from '../os/system-error.ts';
import { OpenError } from './open-error.ts';

/** The maximum number of symbolic links in one path, as in the kernel. */
const MAXSYMLINKS = 40;

/**
 * Returns the absolute path with all symbolic links resolved. Only links that belong to root (such
 * as those in /dev/disk/by-id) or to `ourUid` are followed. This resembles fs.protected_symlinks,
 * but applies to every directory. Returns undefined for a path through /proc, whose magic links
 * cannot be resolved by name.
 * @throws OpenError with code `permission` if a link belongs to another user, or `failed` if there
 *   are too many links.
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
    // A missing component is not an error here, because the caller may be about to create the file.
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
 * Checks that `fd` refers to the path that was resolved earlier, because a link may have been
 * inserted in between.
 * @throws OpenError with code `busy` if the paths differ.
 */
export async function verifyOpenedPath(path: string, resolved: string, fd: number): Promise<void> {
  // Skip the check if /proc is not mounted. The open then fails later with a clearer message.
  const actual = await readlink(`/proc/self/fd/${fd}`).catch(fallBackOn(['ENOENT'], resolved));
  if (foldCase(actual) === foldCase(resolved)) return;
  throw new OpenError('busy', `${path} was replaced while it was being opened`);
}

/**
 * Normalizes case and Unicode form, because filesystems such as FAT match names that are spelled
 * differently.
 */
function foldCase(path: string): string {
  return path.normalize('NFKD').toLowerCase();
}
