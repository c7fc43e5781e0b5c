// Random corruption of byte streams for the NBD fuzzer.

import type { Prng } from '../util/prng.ts';
import { concatBytes } from '../util/hex.ts';

const EDGE_BYTES = [0, 1, 2, 3, 7, 8, 0x7f, 0x80, 0xff] as const;
/** Boundary values for length, offset and count fields. */
const EDGE_U32_VALUES = [
  0,
  1,
  2 ** 16,
  2 ** 25,
  2 ** 25 + 1,
  2 ** 27 + 1,
  2 ** 31,
  2 ** 32 - 1,
] as const;

export function randomBytes(prng: Prng, length: number): Uint8Array {
  const bytes = new Uint8Array(length);
  for (let i = 0; i < length; i += 1) bytes[i] = prng.below(256);
  return bytes;
}

/**
 * Returns a copy of `bytes` with one to three small mutations, so that most of the stream remains
 * valid. A mutation changes a byte or a 32-bit field, deletes, duplicates or inserts a range, or
 * truncates the stream.
 */
export function mutateBytes(prng: Prng, bytes: Uint8Array): Uint8Array {
  let mutated: Uint8Array = bytes.slice();
  for (let i = prng.between(1, 3); i > 0; i -= 1) mutated = mutateOnce(prng, mutated);
  return mutated;
}

/**
 * Applies one random mutation, possibly in place, and returns the result. A stream of fewer than
 * eight bytes gets four random bytes appended instead.
 */
function mutateOnce(prng: Prng, bytes: Uint8Array): Uint8Array {
  if (bytes.length < 8) return concatBytes(bytes, randomBytes(prng, 4));
  const position = prng.below(bytes.length - 4);
  const end = Math.min(bytes.length, position + prng.pick([1, 2, 4, 8, 20, 100]));
  switch (prng.below(6)) {
    case 0:
      bytes[position] = prng.pick([...EDGE_BYTES, prng.below(256)]);
      return bytes;
    case 1:
      new DataView(bytes.buffer, bytes.byteOffset).setUint32(position, prng.pick(EDGE_U32_VALUES));
      return bytes;
    case 2:
      return concatBytes(bytes.subarray(0, position), bytes.subarray(end));
    case 3:
      return concatBytes(bytes.subarray(0, end), bytes.subarray(position));
    case 4:
      return concatBytes(
        bytes.subarray(0, position),
        randomBytes(prng, prng.between(1, 8)),
        bytes.subarray(position),
      );
    default:
      return bytes.slice(0, end);
  }
}
