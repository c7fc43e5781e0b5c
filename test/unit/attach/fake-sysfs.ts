// A fake /sys and /proc for the attach tests, stored in a temporary directory.
import { mkdirSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { createTempDir } from '../../support/util/temp-dir.ts';

/** The directory that takes the place of `/`. */
export const root = createTempDir();

/** Writes `text` to `path` below `root`, creating parent directories as needed. */
export function writeFakeFile(path: string, text: string): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), text);
}
