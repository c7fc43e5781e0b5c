import { mkdirSync, statSync } from 'node:fs';
import { dirname } from 'node:path';
import { getErrorCode } from './system-error.ts';

/**
 * Creates a directory and any missing parents, like `mkdir -p`. Node's `recursive` option is not
 * used, because it loops forever if an existing parent rejects new directories with ENOENT, as
 * /proc does.
 * @throws Node's system error, or an error with code ENOTDIR if the path exists and is not a
 *   directory.
 */
export function makeDirectory(path: string, mode = 0o755): void {
  try {
    mkdirSync(path, mode);
  } catch (error) {
    const parent = dirname(path);
    if (getErrorCode(error) === 'EEXIST') {
      if (statSync(path).isDirectory()) return;
      throw Object.assign(new Error(`${path} is not a directory`), { code: 'ENOTDIR' });
    }
    if (getErrorCode(error) !== 'ENOENT' || parent === path) throw error;
    makeDirectory(parent, mode);
    mkdirSync(path, mode);
  }
}
