// What the kernel says in /sys and /proc, planted in a folder of the test's own.
import { mkdirSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { createTempDir } from '../../support/util/temp-dir.ts';

export const root = createTempDir();

export function writeFakeFile(path: string, text: string): void {
  mkdirSync(dirname(join(root, path)), { recursive: true });
  writeFileSync(join(root, path), text);
}
