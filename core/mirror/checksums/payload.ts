import { sumOfBlock } from '../../base/nh.ts';
import type { BioVec } from '../../block/bio.ts';
import { BLOCK_BYTES } from './block-checksum.ts';

const NO_VECS: readonly BioVec[] = [];

/** The sums of what a request carries, block by block. */
export class PayloadSums {
  private vecs = NO_VECS;
  private index = 0;
  /** Bytes before vecs[index]. */
  private before = 0;
  /** For a block that lies in pieces. */
  private readonly joined = new Uint8Array(BLOCK_BYTES);

  begin(vecs: readonly BioVec[]): void {
    this.vecs = vecs;
    this.index = 0;
    this.before = 0;
  }

  /** Of the block that begins `from` bytes into the payload; calls go upwards. */
  sumAt(from: number, block: number): number {
    while (from - this.before >= this.vecs[this.index]!.length) this.nextVec();
    const vec = this.vecs[this.index]!;
    const inVec = from - this.before;
    if (inVec + BLOCK_BYTES <= vec.length) return sumOfBlock(vec.page, vec.offset + inVec, block);
    this.join(inVec);
    return sumOfBlock(this.joined, 0, block);
  }

  private nextVec(): void {
    this.before += this.vecs[this.index]!.length;
    this.index += 1;
  }

  /** Rare: a client's payload lies in one piece. */
  private join(inVec: number): void {
    let at = inVec;
    for (let done = 0; done < BLOCK_BYTES;) {
      const vec = this.vecs[this.index]!;
      const length = Math.min(vec.length - at, BLOCK_BYTES - done);
      const start = vec.offset + at;
      // eslint-disable-next-line no-restricted-syntax -- a loop over bytes takes ten times as long
      this.joined.set(vec.page.subarray(start, start + length), done);
      done += length;
      at = 0;
      if (done < BLOCK_BYTES) this.nextVec();
    }
  }
}
