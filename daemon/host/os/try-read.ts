// Reads of paths that may be absent, such as those in /sys and /proc.
import { readdirSync, readFileSync, realpathSync } from 'node:fs';
import { isSystemError } from '../../../core/base/expected-errors.ts';

/** Returns the trimmed contents of a file, or undefined if it cannot be read. */
export function tryReadFile(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8').trim();
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return undefined;
  }
}

/** Returns the names in a directory, or an empty list if the directory cannot be read. */
export function tryReadDir(path: string): readonly string[] {
  try {
    return readdirSync(path);
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return [];
  }
}

/**
 * Resolves symbolic links and `.` and `..` in a path, so that two paths to one Unix socket compare
 * equal. Returns the path unchanged if it cannot be resolved.
 */
export function tryRealpath(path: string): string {
  try {
    return realpathSync(path);
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return path;
  }
}
