// A byte-copy helper for the I/O path of the NBD client.

/**
 * Copies `count` bytes from `from[fromOffset]` to `to[toOffset]`. A copy between two arrays
 * allocates one small view object, and a copy within one array allocates nothing.
 */
export function copyBytes(
  from: Uint8Array,
  fromOffset: number,
  to: Uint8Array,
  toOffset: number,
  count: number,
): void {
  if (from === to) to.copyWithin(toOffset, fromOffset, fromOffset + count);
  else to.set(from.subarray(fromOffset, fromOffset + count), toOffset);
}
