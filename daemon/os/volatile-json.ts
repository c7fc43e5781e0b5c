/**
 * Reads and writes small JSON files that pass state to the next daemon process within the same
 * boot. The files are not synced, because their content is meaningless after a reboot.
 */
import { readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import type * as z from 'zod';

import { parseJson } from '../../core/control/reply.ts';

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
 * Returns the file's content, or null if the file is missing, unreadable or invalid. Errors are
 * ignored because no durable state depends on these files.
 */
export function readVolatileJson<T>(path: string, schema: z.ZodType<T>): T | null {
  try {
    return schema.safeParse(parseJson(readFileSync(path, 'utf8'))).data ?? null;
  } catch {
    return null;
  }
}
