/*
 * Fast comparisons of data buffers, for the resync and scrub of a RAID 1 mirror. The buffers are
 * read as 32-bit words, so each must start at a multiple of 4 bytes.
 */

import { getInt32View } from '../../base/int32-view.ts';

/** Returns true if the first `length` bytes are all zero. `length` must be a multiple of 512. */
export function isZero(bytes: Uint8Array, length: number): boolean {
  const words = getInt32View(bytes);
  const end = length / 4;
  // Testing four words at a time is fast for both common cases: all zeros, and data right at the
  // start.
  for (let i = 0; i < end; i += 4) {
    if ((words[i]! | words[i + 1]! | words[i + 2]! | words[i + 3]!) !== 0) return false;
  }
  return true;
}

/**
 * Returns true if both buffers are equal from byte `from` up to, but excluding, byte `end`. Both
 * offsets must be multiples of 512.
 */
export function isEqual(a: Uint8Array, b: Uint8Array, from: number, end: number): boolean {
  const wordsA = getInt32View(a);
  const wordsB = getInt32View(b);
  const endWord = end / 4;
  for (let i = from / 4; i < endWord; i += 4) {
    const difference =
      (wordsA[i]! ^ wordsB[i]!) |
      (wordsA[i + 1]! ^ wordsB[i + 1]!) |
      (wordsA[i + 2]! ^ wordsB[i + 2]!) |
      (wordsA[i + 3]! ^ wordsB[i + 3]!);
    if (difference !== 0) return false;
  }
  return true;
}
