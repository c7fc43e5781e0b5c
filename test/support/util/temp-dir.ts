import { mkdtempSync, statfsSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

const TMPFS_MAGIC = 0x01021994;

/** Legs belong on a disk: tmpfs, which is /tmp from Debian 13 on, cannot say that a read would wait. */
function pickTempRoot(): string {
  return statfsSync(tmpdir()).type === TMPFS_MAGIC ? '/var/tmp' : tmpdir();
}

/**
 * A directory of this test file's own, gone after its last hook (environment.ts). Its path is short, as a socket's
 * must be.
 */
export function createTempDir(): string {
  const dirs: unknown = Reflect.get(globalThis, 'TEST_FOLDERS');
  if (!Array.isArray(dirs)) throw new Error('jest.config.js names no environment of ours');
  const path = mkdtempSync(join(pickTempRoot(), 'dmio-test-'));
  dirs.push(path);
  return path;
}
