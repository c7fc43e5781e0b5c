// Assertions for internal invariants, comparable to the kernel's BUG_ON.

/**
 * Reports a violated invariant, which is a bug in the program. Invalid input and I/O errors never
 * use this class.
 */
export class AssertionError extends Error {
  override readonly name = 'AssertionError';
}

/**
 * Throws an AssertionError if `condition` is false. Assertions stay enabled in production, so pass
 * a constant `message`: a computed one would be built on every call, even when the condition holds.
 */
export function assert(condition: boolean, message: string): asserts condition {
  if (!condition) throw new AssertionError(message);
}

/** Returns `items[index]`, and asserts that the item exists. */
export function getItem<T>(items: ArrayLike<T>, index: number): T {
  const item = items[index];
  assert(item !== undefined, 'an index is out of range');
  return item;
}

/** Like `getItem`, but stays fast in long loops, because V8 sees only one type of array here. */
export function getByte(bytes: Uint8Array, index: number): number {
  const byte = bytes[index];
  assert(byte !== undefined, 'an index is out of range');
  return byte;
}
