import { getInt32View } from '../../base/int32-view.ts';

/** Comparing what legs hold. Buffers are fresh Uint8Arrays whose length is a multiple of 512. */

export function isZero(bytes: Uint8Array, length: number): boolean {
  const words = getInt32View(bytes);
  const end = length / 4;
  // Four at a time: the common answers, "all zeros" and "not at all", are both fast.
  for (let i = 0; i < end; i += 4) {
    if ((words[i]! | words[i + 1]! | words[i + 2]! | words[i + 3]!) !== 0) return false;
  }
  return true;
}

/** True when bytes from..end-1 of both are the same; both bounds are multiples of 512. */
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
