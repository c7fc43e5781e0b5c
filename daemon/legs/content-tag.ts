/**
 * Lets udev tell whether a disk that has left this daemon still holds the mirror's content.
 *
 * udev hides every disk that ends with a dmiod superblock, but wipefs does not know that superblock
 * and leaves it in place. A wiped and repartitioned disk would therefore stay hidden. When the daemon
 * gives up a disk, it stores a hash of the content's UUIDs in the superblock, the "content tag"
 * (core/mirror/format.md). systemd/udev/dmiod-probe ignores a superblock whose tag no longer matches.
 *
 * A running mirror writes superblocks without a tag, because its clients may change the UUIDs.
 */
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import type { Log } from '../../core/base/ports.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { REQ_OP } from '../../core/block/op.ts';
import type { Loop } from '../../core/block/loop.ts';
import { locateSuperblocks, SUPERBLOCK_SECTORS } from '../../core/mirror/format/layout.ts';
import { getContentTag, setContentTag } from '../../core/mirror/format/superblock.ts';
import type { FileDevice } from '../host/files/file-device.ts';
import { openFileDevice } from '../host/files/open-file.ts';
import { describeError } from '../host/os/system-error.ts';
import { runBlkid } from './blkid.ts';
import { findMetadataEnd } from './metadata-io.ts';
import { readRange, submitOneRequest } from './sector-io.ts';
import { withTimeout } from '../host/os/timing.ts';

/** The longest time that a command waits for a tag, because a disk that is given up may be hung. */
const TAG_TIMEOUT_MS = 4000;

/**
 * Stores the content tag on a disk that the daemon has just closed permanently. A failure is only
 * logged, because it leaves the disk hidden until `dmio zero-superblock` is run.
 */
export async function tagReleasedDisk(
  path: string,
  { loop, log }: { readonly loop: Loop; readonly log: Log },
): Promise<void> {
  const tagged = writeTag(path, loop).catch((error: unknown) => {
    log.info({ leg: path, why: describeError(error) }, 'cannot record the content of the disk');
  });
  await withTimeout(tagged, TAG_TIMEOUT_MS);
}

async function writeTag(path: string, loop: Loop): Promise<void> {
  const device = await openFileDevice(path, { loop, readOnly: false, exclusive: true });
  try {
    const tag = await computeContentTag(device);
    const deviceSectors = await findMetadataEnd(device);
    // Flush each copy before the next one is written, so that a power failure tears at most one.
    for (const sector of Object.values(locateSuperblocks(deviceSectors))) {
      const bytes = await readRange(device, sector, sector + SUPERBLOCK_SECTORS);
      if (!setContentTag(bytes, deviceSectors, tag)) continue;
      const errno =
        (await submitOneRequest(device, REQ_OP.WRITE, sector, bytes)) ||
        (await submitOneRequest(device, REQ_OP.FLUSH, 0, null));
      if (errno !== ERRNO.OK) throw new Error(`write failed with ${errnoName(errno)}`);
    }
  } finally {
    await device.close();
  }
}

/**
 * Compares the content of a leg with its tag.
 * @param reader the view of the leg through which to read
 * @throws Error if the leg cannot be read or blkid fails
 */
export async function checkContentTag(
  device: FileDevice,
  reader: BlockDevice,
): Promise<'untagged' | 'same' | 'other'> {
  if (device.canExtend) return 'untagged';
  const deviceSectors = await findMetadataEnd(reader);
  const { a } = locateSuperblocks(deviceSectors);
  if (a < 0) return 'untagged';
  const tag = getContentTag(await readRange(reader, a, a + SUPERBLOCK_SECTORS), deviceSectors);
  if (tag === 0) return 'untagged';
  return tag === (await computeContentTag(device)) ? 'same' : 'other';
}

/** Computes the same value, from 1 to 65535, as `content_tag` in systemd/udev/dmiod-probe. */
async function computeContentTag(device: FileDevice): Promise<number> {
  const found = await device.runCall(runBlkid);
  const uuids = typeof found === 'string' ? [] : [found.get('UUID'), found.get('PTUUID')];
  // `blkid -o export` escapes spaces and quotes with a backslash.
  const text = uuids.join('').replace(/\\(.)/g, '$1');
  return Buffer.from(text).reduce((hash, byte) => (hash * 31 + byte) % 65535, 0) + 1;
}
