// Builds and caches the kernel and initrd of the QEMU guest.
import { createHash } from 'node:crypto';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runOrThrow } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

const SOURCE_DIR = join(ROOT, 'test/system/qemu');
const CACHE_DIR = '/var/cache/dmiod-qemu';

export const KERNEL_ARGS = 'console=ttyS0 quiet mitigations=off no_timer_check cryptomgr.notests';

/** Returns the paths of the kernel and the initrd, and builds them if their sources have changed. */
export async function buildImage(): Promise<{ readonly kernel: string; readonly initrd: string }> {
  const sources = ['build.sh', 'init.c'].map((name) => readFileSync(join(SOURCE_DIR, name)));
  const dir = join(
    CACHE_DIR,
    createHash('sha256').update(Buffer.concat(sources)).digest('hex').slice(0, 12),
  );
  if (!existsSync(dir)) await runOrThrow('sh', [join(SOURCE_DIR, 'build.sh'), dir]);
  return { kernel: join(dir, 'vmlinuz'), initrd: join(dir, 'initrd') };
}

/** Puts the filesystem that the guest expects on the first 32 MiB of an export or image. Leaves `fs.img` in `dir`. */
export async function formatDisk(dir: string, target: string): Promise<void> {
  const image = join(dir, 'fs.img');
  await runOrThrow('mke2fs', ['-q', '-F', '-t', 'ext4', '-b', '4096', image, '32M']);
  await runOrThrow('qemu-img', ['convert', '-n', '-f', 'raw', '-O', 'raw', image, target]);
}
