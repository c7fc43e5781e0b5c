/** Bytes from a stream's buffer to where they belong. One small view a copy, none inside one page. */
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
