import { realpath } from 'node:fs/promises';
import { basename, dirname } from 'node:path';

/** What is below these is gone after a boot. A disk that is not there now would become a file in memory. */
const NO_PLACES = ['/dev', '/proc', '/sys', '/run'];

/** Why no leg file is made at a path where none is; undefined: it may be made. */
export async function newFileProblem(path: string): Promise<string | undefined> {
  if (/.:\d{1,5}$/.test(basename(path))) {
    return (
      'dmiod does not create a file whose name looks like HOST:PORT. ' +
      'For an NBD server, use nbd://HOST:PORT/NAME'
    );
  }
  const named = dirname(path);
  const folder = await realpath(named).catch(() => named);
  const place = NO_PLACES.find((each) => folder === each || folder.startsWith(`${each}/`));
  if (place === undefined) return undefined;
  return `dmiod does not create leg files under ${place}. Check the path, or create the file yourself first`;
}
