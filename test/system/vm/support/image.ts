// Builds and caches the root image of the user-mode-linux guest in which the VM tests run, and
// defines the paths that a test run uses.
import { spawnSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, statSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../../support/root.ts';

/**
 * Where images are cached, unless DMIOD_VM_CACHE overrides it: in /var/cache for root, and
 * otherwise in the git-ignored var directory.
 */
const CACHE_DIR =
  process.env['DMIOD_VM_CACHE'] ??
  (process.getuid?.() === 0 ? '/var/cache/dmiod-vm' : join(ROOT, 'var/vm'));
const BUILD_SCRIPT = join(ROOT, 'test/system/vm/guest/build.sh');
/** The directory for the guests' console logs. */
export const LOG_DIR = join(ROOT, 'var/vm-logs');
/** The directory for the files of one test run. setup.ts creates and deletes it. */
const RUN_DIR = process.env['DMIOD_VM_RUN'] ?? join(ROOT, 'var');
/** A copy-on-write root disk with dmiod installed. Each guest starts from a copy. */
export const PREPARED = join(RUN_DIR, 'prepared.cow');
/** The Debian package under test. */
export const PACKAGE = join(RUN_DIR, 'dmiod.deb');

/**
 * Returns the image's directory. Its name is a hash of build.sh and of the version of Node.js, so
 * a change to either forces a rebuild.
 */
export function imageDir(): string {
  const hash = createHash('sha256').update(readFileSync(BUILD_SCRIPT)).update(process.version);
  return join(CACHE_DIR, hash.digest('hex').slice(0, 12));
}

const DAY_MS = 86_400_000;

/**
 * Builds the image unless it is cached. Other cached images are deleted first, but only if they are
 * more than a day old, because a concurrent run may be using a recent one.
 */
export function buildImage(): void {
  const dir = imageDir();
  if (existsSync(join(dir, 'root.img'))) return;
  mkdirSync(CACHE_DIR, { recursive: true });
  for (const old of readdirSync(CACHE_DIR).map((name) => join(CACHE_DIR, name))) {
    if (statSync(old).mtimeMs < Date.now() - DAY_MS) rmSync(old, { recursive: true, force: true });
  }
  console.log(`building the guest's image in ${dir}`);
  runOrThrow('bash', BUILD_SCRIPT, dir);
}

/** Builds the Debian package as `npm run package:deb` does, and returns its path. */
export function buildPackage(): string {
  return runOrThrow(process.execPath, join(ROOT, 'scripts/package-deb.js')).trim();
}

/** Copies a file or directory, and keeps the copy sparse. */
export function copySparse(from: string, to: string): void {
  runOrThrow('cp', '-a', '--sparse=always', from, to);
}

/** Runs a program and returns its stdout. Its stderr is passed through. Throws if it fails. */
function runOrThrow(command: string, ...args: readonly string[]): string {
  const { status, stdout, error } = spawnSync(command, args, {
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  if (status === 0) return stdout;
  throw new Error(`${command} ${args.join(' ')}: ${error?.message ?? `exit ${String(status)}`}`);
}
