// The guest's image: built once from Debian packages, kept outside the repository.
import { spawnSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, statSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';

/** /var/cache when root; else below the repository, where .gitignore covers it. */
const CACHE_DIR =
  process.env['DMIOD_VM_CACHE'] ??
  (process.getuid?.() === 0 ? '/var/cache/dmiod-vm' : join(ROOT, 'var/vm'));
const BUILD_SCRIPT = join(ROOT, 'test/vm/guest/build.sh');
export const LOG_DIR = join(ROOT, 'var/vm-logs');
/** What one run of the tests has prepared; `main.ts` makes it, and takes it away. */
const RUN_DIR = process.env['DMIOD_VM_RUN'] ?? join(ROOT, 'var');
/** The disk of a guest with dmiod installed. */
export const PREPARED = join(RUN_DIR, 'prepared.cow');
/** The package that is installed there. */
export const PACKAGE = join(RUN_DIR, 'dmiod.deb');

/** Of the script that builds it: another script, another image. */
export function imageDir(): string {
  const hash = createHash('sha256').update(readFileSync(BUILD_SCRIPT)).digest('hex').slice(0, 12);
  return join(CACHE_DIR, hash);
}

const DAY_MS = 86_400_000;

/** Builds the image unless it is there; images of former scripts go, but not under another run that uses them. */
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

/** The package as `npm run package:deb` makes it; its path. */
export function buildPackage(): string {
  return runOrThrow(process.execPath, join(ROOT, 'scripts/package-deb.js')).trim();
}

/** A file or a whole folder. */
export function copySparse(from: string, to: string): void {
  runOrThrow('cp', '-a', '--sparse=always', from, to);
}

function runOrThrow(command: string, ...args: readonly string[]): string {
  const { status, stdout, error } = spawnSync(command, args, {
    encoding: 'utf8',
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  if (status === 0) return stdout;
  throw new Error(`${command} ${args.join(' ')}: ${error?.message ?? `exit ${String(status)}`}`);
}
