/**
 * Reads and writes small JSON files that pass state to the next daemon process within the same
 * boot. The files are not synced, because their content is meaningless after a reboot.
 */
import { readFileSync, renameSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { uptime } from 'node:os';
import type * as z from 'zod';

import { parseStateJson, readState, type StatePath } from './state-reader.ts';

/**
 * Replaces the file atomically, or deletes the file if `content` is null.
 * @throws Node's system error if the file cannot be written or deleted.
 */
export function writeVolatileJson(path: string, content: object | null): void {
  if (content === null) {
    rmSync(path, { force: true });
    return;
  }
  writeFileSync(`${path}.new`, `${JSON.stringify(content)}\n`, { mode: 0o600 });
  renameSync(`${path}.new`, path);
}

/**
 * Returns the file's content, or null if there is no such file. An invalid file from before this
 * boot counts as absent too, because a power cut can truncate a file that was not synced.
 * @throws as `readState`
 */
export function readVolatileJson<T>(file: StatePath, schema: z.ZodType<T>): T | null {
  return readState(file, (path) => {
    const text = readFileSync(path, 'utf8');
    try {
      return parseStateJson(text, schema);
    } catch (error) {
      if (statSync(path).mtimeMs < Date.now() - uptime() * 1000) return null;
      throw error;
    }
  });
}
