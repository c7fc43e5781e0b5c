// Checked array access for the simulator.

import { assert } from '../../../core/base/assert.ts';

/** Returns `items[index]`. Throws if the element is undefined. */
export function at<T>(items: ArrayLike<T>, index: number): T {
  const item = items[index];
  assert(item !== undefined, 'simulator: index out of range');
  return item;
}

/**
 * Like `at`, but only for `Uint32Array`. This is the most frequent case, and a separate function
 * lets V8 optimize for the one array type.
 */
export function wordAt(words: Uint32Array, index: number): number {
  const word = words[index];
  assert(word !== undefined, 'simulator: index out of range');
  return word;
}
