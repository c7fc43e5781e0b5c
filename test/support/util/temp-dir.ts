// Temporary directories for Jest tests.

import { mkdtempSync, statfsSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

const TMPFS_MAGIC = 0x01021994;

/**
 * Returns the directory in which to create temporary directories: the system's default, or /var/tmp
 * if the default is a tmpfs, as /tmp is from Debian 13 on. A tmpfs is unsuitable for the files that
 * tests use as mirror legs, because it does not support nonblocking reads (RWF_NOWAIT).
 */
function pickTempRoot(): string {
  return statfsSync(tmpdir()).type === TMPFS_MAGIC ? '/var/tmp' : tmpdir();
}

/**
 * Creates a directory that ../environment.ts removes after the last hook of the test file. The path
 * is short, because the length of a Unix socket's path is limited.
 */
export function createTempDir(): string {
  const dirs: unknown = Reflect.get(globalThis, 'TEST_TEMP_DIRS');
  if (!Array.isArray(dirs))
    throw new Error('createTempDir needs the Jest environment test/support/environment.ts');
  const path = mkdtempSync(join(pickTempRoot(), 'dmio-test-'));
  dirs.push(path);
  return path;
}
