/*
 * Supports verified reads that are not aligned to the 4 KiB blocks for which a RAID 1 mirror stores
 * checksums. Only a whole block can be verified, so such a read is widened. This is rare, because
 * filesystems read whole pages.
 */

import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { Bio } from '../../block/bio.ts';
import { BufferRef } from '../../block/buffer-ref.ts';
import type { ChecksumContext } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';

export function isBlockAligned({ sector, sectors }: Bio): boolean {
  return (sector | sectors) % CHECKSUM_BLOCK_SECTORS === 0;
}

/**
 * Reads the enclosing whole blocks into a bounce buffer through `submitRead`, which verifies them,
 * and copies out the part that the client requested.
 */
export class AlignedReader {
  private readonly mirror: ChecksumContext;
  private readonly submitRead: (bio: Bio) => void;

  constructor(mirror: ChecksumContext, submitRead: (bio: Bio) => void) {
    this.mirror = mirror;
    this.submitRead = submitRead;
  }

  /**
   * Serves the unaligned read `original`, and completes it with the result of the widened read. The
   * exception is a failed read during which a leg timed out and may still write into the bounce
   * buffer. That read is repeated with a new buffer.
   */
  submit(original: Bio): void {
    const first = Math.floor(original.sector / CHECKSUM_BLOCK_SECTORS) * CHECKSUM_BLOCK_SECTORS;
    const end =
      Math.ceil((original.sector + original.sectors) / CHECKSUM_BLOCK_SECTORS) *
      CHECKSUM_BLOCK_SECTORS;
    const aligned = new Bio();
    aligned.flags = original.flags;
    aligned.sector = first;
    aligned.sectors = Math.min(end, this.mirror.sectors) - first;
    const bytes = this.mirror.allocate(sectorsToBytes(aligned.sectors));
    aligned.setBuffer(bytes, 0, bytes.length);
    const bufferRef = new BufferRef(original.bufferRef?.origin ?? null);
    aligned.bufferRef = bufferRef;
    aligned.owner = {
      endIo: ({ error }) => {
        // A leg that timed out may still write into this buffer, so repeat the read with a new
        // buffer.
        if (error !== ERRNO.OK && bufferRef.wasPinned) {
          this.submit(original);
          return;
        }
        original.error = error;
        if (error === ERRNO.OK) copyToBio(original, bytes, sectorsToBytes(original.sector - first));
        original.complete();
      },
    };
    this.submitRead(aligned);
  }
}

function copyToBio({ vecs, sectors }: Bio, bytes: Uint8Array, byteOffset: number): void {
  const end = byteOffset + sectorsToBytes(sectors);
  let position = byteOffset;
  for (const { page, offset, length } of vecs) {
    const copyBytes = Math.min(end - position, length);
    page.set(bytes.subarray(position, position + copyBytes), offset);
    position += copyBytes;
    if (position === end) return;
  }
}
