import { getInt32View } from '../base/int32-view.ts';
import type { BioVec } from '../block/bio.ts';
import { copyBytes } from './copy.ts';

/** For bytes that do not lie as words do. */
let scratch = new Uint8Array(4096);

/**
 * What some bytes were, in two numbers: not to be found by a forger, but no accident makes it. The same for
 * the same bytes, however they are cut in pieces.
 */
export class Digest {
  first = 0;
  second = 0;
  isZero = true;

  /** Of the first `bytes` of the pieces, a multiple of 4. */
  compute(vecs: readonly BioVec[], bytes: number): void {
    const { page, offset, length } = vecs[0]!;
    if (length >= bytes && ((page.byteOffset | offset) & 3) === 0)
      this.hashWords(getInt32View(page), offset >>> 2, bytes >>> 2);
    else {
      gather(vecs, bytes);
      this.hashWords(getInt32View(scratch), 0, bytes >>> 2);
    }
  }

  private hashWords(words: Int32Array, start: number, count: number): void {
    let a = 0x811c9dc5 | 0;
    let b = 0x9e3779b9 | 0;
    let orOfWords = 0;
    for (let i = start; i < start + count; i += 1) {
      const word = words[i]!;
      orOfWords |= word;
      // A word's high bits go nowhere by a product: one lane shifts the sum down, the other turns the word.
      a = Math.imul(a ^ word, 0x01000193);
      a ^= a >>> 15;
      b = Math.imul(b ^ ((word << 13) | (word >>> 19)), 0x85ebca6b);
    }
    this.first = Math.imul(a ^ (a >>> 13), 0xc2b2ae35);
    this.second = Math.imul(b ^ (b >>> 16), 0x27d4eb2f);
    this.isZero = orOfWords === 0;
  }

  copyFrom(from: Digest): void {
    this.first = from.first;
    this.second = from.second;
    this.isZero = from.isZero;
  }

  equals(other: Digest): boolean {
    return this.first === other.first && this.second === other.second;
  }
}

function gather(vecs: readonly BioVec[], bytes: number): void {
  // eslint-disable-next-line no-restricted-syntax -- only for a payload longer than any before it
  if (scratch.length < bytes) scratch = new Uint8Array(bytes);
  let done = 0;
  for (let v = 0; done < bytes; v += 1) {
    const { page, offset, length } = vecs[v]!;
    const count = length < bytes - done ? length : bytes - done;
    copyBytes(page, offset, scratch, done, count);
    done += count;
  }
}
