/*
 * Catches likely mistakes before the daemon creates a new file for a leg (one copy of a mirror's
 * data).
 */

import { realpath } from 'node:fs/promises';
import { basename, dirname } from 'node:path';

/**
 * Directories whose content does not survive a reboot. Without this check, the path of a missing
 * disk under /dev would silently become a file in memory.
 */
const VOLATILE_DIRS = ['/dev', '/proc', '/sys', '/run'];

/**
 * Returns the reason why a leg file must not be created at `path`, or undefined if creating it is
 * allowed. The function rejects a file name that looks like HOST:PORT, and any path whose real
 * parent directory is in or under one of `VOLATILE_DIRS`.
 */
export async function validateNewLegPath(path: string): Promise<string | undefined> {
  if (/.:\d{1,5}$/.test(basename(path))) {
    return (
      'dmiod does not create a file whose name looks like HOST:PORT. ' +
      'For an NBD server, use nbd://HOST:PORT/NAME'
    );
  }
  const parent = dirname(path);
  const dir = await realpath(parent).catch(() => parent);
  const volatileDir = VOLATILE_DIRS.find(
    (prefix) => dir === prefix || dir.startsWith(`${prefix}/`),
  );
  if (volatileDir === undefined) return undefined;
  return `dmiod does not create leg files under ${volatileDir}. Check the path, or create the file yourself first`;
}
