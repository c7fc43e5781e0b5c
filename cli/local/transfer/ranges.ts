// Set operations on lists of byte ranges. Every list is ascending, and its ranges do not overlap.

import type { ByteRange } from '../../../core/control/snapshots.ts';

type Ranges = readonly ByteRange[];

export function getEnd({ offsetBytes, lengthBytes }: ByteRange): number {
  return offsetBytes + lengthBytes;
}

export function toRange(startBytes: number, endBytes: number): ByteRange {
  return { offsetBytes: startBytes, lengthBytes: endBytes - startBytes };
}

export function countBytes(ranges: Ranges): number {
  return ranges.reduce((sum, { lengthBytes }) => sum + lengthBytes, 0);
}

/**
 * Adds [startBytes, endBytes) to a list whose last range does not start later, and merges the two
 * if they touch or overlap. An empty range is ignored.
 */
export function addRange(ranges: ByteRange[], startBytes: number, endBytes: number): void {
  if (endBytes <= startBytes) return;
  const last = ranges.at(-1);
  if (last === undefined || getEnd(last) < startBytes) ranges.push(toRange(startBytes, endBytes));
  else ranges[ranges.length - 1] = toRange(last.offsetBytes, Math.max(endBytes, getEnd(last)));
}

/** Returns the bytes that are in either list. */
export function unite(a: Ranges, b: Ranges): ByteRange[] {
  const result: ByteRange[] = [];
  for (const range of [...a, ...b].sort((x, y) => x.offsetBytes - y.offsetBytes))
    addRange(result, range.offsetBytes, getEnd(range));
  return result;
}

/** Returns the bytes of `a` that are not in `b`. */
export function subtract(a: Ranges, b: Ranges): ByteRange[] {
  const result: ByteRange[] = [];
  let index = 0;
  for (const range of a) {
    let start = range.offsetBytes;
    for (let cut = b[index]; cut !== undefined; cut = b[index]) {
      if (cut.offsetBytes >= getEnd(range)) break;
      addRange(result, start, cut.offsetBytes);
      start = Math.max(start, getEnd(cut));
      // A cut that extends beyond this range can also affect the next range.
      if (start >= getEnd(range)) break;
      index += 1;
    }
    addRange(result, start, getEnd(range));
  }
  return result;
}

export function intersect(a: Ranges, b: Ranges): ByteRange[] {
  return subtract(a, subtract(a, b));
}

/** Widens each range to multiples of `blockBytes`, and then clips the result to `limits`. */
export function alignRanges(ranges: Ranges, blockBytes: number, limits: Ranges): ByteRange[] {
  const result: ByteRange[] = [];
  for (const range of ranges) {
    const start = range.offsetBytes - (range.offsetBytes % blockBytes);
    addRange(result, start, Math.ceil(getEnd(range) / blockBytes) * blockBytes);
  }
  return intersect(result, limits);
}

/** Returns at most `maxCount` ranges that cover `ranges`, by filling the smallest gaps. */
export function coarsen(ranges: Ranges, maxCount: number): ByteRange[] {
  const first = ranges[0];
  const last = ranges.at(-1);
  if (first === undefined || last === undefined) return [];
  const gaps = subtract([toRange(first.offsetBytes, getEnd(last))], ranges);
  return unite(ranges, gaps.sort((a, b) => b.lengthBytes - a.lengthBytes).slice(maxCount - 1));
}

/** Yields the range in pieces, which end at multiples of `pieceBytes` or at the range's end. */
export function* splitRange(range: ByteRange, pieceBytes: number): Generator<ByteRange> {
  for (let start = range.offsetBytes; start < getEnd(range);) {
    const end = Math.min(getEnd(range), start - (start % pieceBytes) + pieceBytes);
    yield toRange(start, end);
    start = end;
  }
}

/** Returns one range for each aligned piece that `ranges` touch, from their first byte in it to their last. */
export function spanRanges(ranges: Ranges, pieceBytes: number): ByteRange[] {
  const spans = new Map<number, ByteRange>();
  for (const part of ranges.flatMap((range) => [...splitRange(range, pieceBytes)])) {
    const piece = Math.floor(part.offsetBytes / pieceBytes);
    spans.set(piece, toRange((spans.get(piece) ?? part).offsetBytes, getEnd(part)));
  }
  return [...spans.values()];
}
