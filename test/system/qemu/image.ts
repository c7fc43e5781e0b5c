// Builds and caches the boot disk of the QEMU guest.
import { createHash } from 'node:crypto';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const SOURCE_DIR = join(ROOT, 'test/system/qemu');
const CACHE_DIR = '/var/cache/dmiod-qemu';

/** Returns the path of the disk image, and builds the image if its sources have changed. */
export async function buildImage(): Promise<string> {
  const sources = ['build.sh', 'init.c'].map((name) => readFileSync(join(SOURCE_DIR, name)));
  const dir = join(
    CACHE_DIR,
    createHash('sha256').update(Buffer.concat(sources)).digest('hex').slice(0, 12),
  );
  if (!existsSync(dir)) await runOrThrow('sh', [join(SOURCE_DIR, 'build.sh'), dir]);
  return join(dir, 'disk.img');
}

/** Copies the boot disk to the first 32 MiB of the export at `uri`. */
export async function installGuest(uri: string): Promise<void> {
  await runOrThrow('qemu-img', [
    'convert',
    '-n',
    '-f',
    'raw',
    '-O',
    'raw',
    await buildImage(),
    uri,
  ]);
}
