/** Small files about this boot of the kernel, for the daemon after this one. Not synced: they die with the boot. */
import { readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import type * as z from 'zod';

import { parseJson } from '../../core/control/reply.ts';

/** Whole, or not at all; null: there is to be none. Throws as Node does. */
export function writeVolatileJson(path: string, content: object | null): void {
  if (content === null) {
    rmSync(path, { force: true });
    return;
  }
  writeFileSync(`${path}.new`, `${JSON.stringify(content)}\n`, { mode: 0o600 });
  renameSync(`${path}.new`, path);
}

/** One that cannot be read is none: nothing durable hangs on it. */
export function readVolatileJson<T>(path: string, schema: z.ZodType<T>): T | null {
  try {
    return schema.safeParse(parseJson(readFileSync(path, 'utf8'))).data ?? null;
  } catch {
    return null;
  }
}
