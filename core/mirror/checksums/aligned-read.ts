import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { Bio } from '../../block/bio.ts';
import { BufferRef } from '../../block/buffer-ref.ts';
import type { Mirror } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';

export function isBlockAligned({ sector, sectors }: Bio): boolean {
  return (sector | sectors) % CHECKSUM_BLOCK_SECTORS === 0;
}

/**
 * Reads that begin or end inside a block, which cannot be checked in part: the whole blocks are read into memory of
 * their own, and the client gets what it asked for. Rare: file systems read whole pages.
 */
export class AlignedReader {
  private readonly mirror: Mirror;
  private readonly submitRead: (bio: Bio) => void;

  constructor(mirror: Mirror, submitRead: (bio: Bio) => void) {
    this.mirror = mirror;
    this.submitRead = submitRead;
  }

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
        // Somebody may still write into this memory: other memory is read into.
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
