/*
 * A fast 64-bit hash of sector contents. The NBD client uses the hash to recognize data on the server
 * after a reconnect (fingerprints.ts). The hash detects accidental differences and is not
 * cryptographic.
 */

import { getInt32View } from '../base/int32-view.ts';
import type { BioVec } from '../block/bio.ts';
import { copyBytes } from './copy.ts';

/**
 * A contiguous, aligned copy of input that is fragmented or does not start on a 4-byte boundary.
 */
let scratch = new Uint8Array(4096);

/**
 * A hash value, stored as the two 32-bit halves `first` and `second`. The value depends only on the
 * bytes, and not on how they are divided into segments.
 */
export class Digest {
  first = 0;
  second = 0;
  isZero = true;

  /**
   * Sets this digest to the hash of the first `bytes` bytes of the segments. `bytes` must be a
   * multiple of 4.
   */
  compute(vecs: readonly BioVec[], bytes: number): void {
    const { page, offset, length } = vecs[0]!;
    if (length >= bytes && ((page.byteOffset | offset) & 3) === 0)
      this.hashWords(getInt32View(page), offset >>> 2, bytes >>> 2);
    else {
      gather(vecs, bytes);
      this.hashWords(getInt32View(scratch), 0, bytes >>> 2);
    }
  }

  /**
   * Sets this digest, including `isZero`, from `count` 32-bit words at index `start`. Each half of
   * the hash is computed separately, with multipliers taken from FNV and other common hash
   * functions.
   */
  private hashWords(words: Int32Array, start: number, count: number): void {
    let a = 0x811c9dc5 | 0;
    let b = 0x9e3779b9 | 0;
    let orOfWords = 0;
    for (let i = start; i < start + count; i += 1) {
      const word = words[i]!;
      orOfWords |= word;
      // Multiplication never carries high bits into low bits. To mix the high bits in anyway, `a`
      // is XORed with its own upper bits, and each input word is rotated before it enters `b`.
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

  /** Returns true if both halves of the hash are equal. `isZero` is not compared. */
  equals(other: Digest): boolean {
    return this.first === other.first && this.second === other.second;
  }
}

function gather(vecs: readonly BioVec[], bytes: number): void {
  // eslint-disable-next-line no-restricted-syntax -- allocates only for the largest input so far
  if (scratch.length < bytes) scratch = new Uint8Array(bytes);
  let done = 0;
  for (let v = 0; done < bytes; v += 1) {
    const { page, offset, length } = vecs[v]!;
    const count = length < bytes - done ? length : bytes - done;
    copyBytes(page, offset, scratch, done, count);
    done += count;
  }
}
