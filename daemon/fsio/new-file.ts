import { realpath } from 'node:fs/promises';
import { basename, dirname } from 'node:path';

/** What is below these is gone after a boot. A disk that is not there now would become a file in memory. */
const VOLATILE_DIRS = ['/dev', '/proc', '/sys', '/run'];

/** Why no leg file is made at a path where none is; undefined: it may be made. */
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
