import { computeBlockChecksum } from '../../base/nh.ts';
import type { BioVec } from '../../block/bio.ts';
import { CHECKSUM_BLOCK_BYTES } from './block-checksum.ts';

const NO_VECS: readonly BioVec[] = [];

/** The sums of what a request carries, block by block. */
export class PayloadChecksummer {
  private vecs = NO_VECS;
  private vecIndex = 0;
  /** Bytes before vecs[index]. */
  private vecStartOffset = 0;
  /** For a block that lies in pieces. */
  private readonly scratch = new Uint8Array(CHECKSUM_BLOCK_BYTES);

  begin(vecs: readonly BioVec[]): void {
    this.vecs = vecs;
    this.vecIndex = 0;
    this.vecStartOffset = 0;
  }

  /** Of the block that begins `from` bytes into the payload; calls go upwards. */
  computeAt(byteOffset: number, block: number): number {
    while (byteOffset - this.vecStartOffset >= this.vecs[this.vecIndex]!.length) this.nextVec();
    const vec = this.vecs[this.vecIndex]!;
    const offsetInVec = byteOffset - this.vecStartOffset;
    if (offsetInVec + CHECKSUM_BLOCK_BYTES <= vec.length)
      return computeBlockChecksum(vec.page, vec.offset + offsetInVec, block);
    this.gatherBlock(offsetInVec);
    return computeBlockChecksum(this.scratch, 0, block);
  }

  private nextVec(): void {
    this.vecStartOffset += this.vecs[this.vecIndex]!.length;
    this.vecIndex += 1;
  }

  /** Rare: a client's payload lies in one piece. */
  private gatherBlock(offsetInVec: number): void {
    let offset = offsetInVec;
    for (let copied = 0; copied < CHECKSUM_BLOCK_BYTES;) {
      const vec = this.vecs[this.vecIndex]!;
      const length = Math.min(vec.length - offset, CHECKSUM_BLOCK_BYTES - copied);
      const start = vec.offset + offset;
      // eslint-disable-next-line no-restricted-syntax -- a loop over bytes takes ten times as long
      this.scratch.set(vec.page.subarray(start, start + length), copied);
      copied += length;
      offset = 0;
      if (copied < CHECKSUM_BLOCK_BYTES) this.nextVec();
    }
  }
}
