/*
 * CRC-32C (Castagnoli), which protects a mirror's on-disk metadata. The implementation uses the
 * slicing-by-8 algorithm, which processes eight bytes per step. Data blocks use the faster hash in
 * nh.ts.
 */

/** The Castagnoli polynomial in reflected bit order. */
const POLYNOMIAL = 0x82f63b78;
const SLICES = 8;

/**
 * Eight lookup tables. `TABLES[k * 256 + b]` is the CRC contribution of byte b when k more bytes
 * follow.
 */
const TABLES = makeTables();

function makeTables(): Uint32Array {
  const tables = new Uint32Array(SLICES * 256);
  for (let byte = 0; byte < 256; byte += 1) {
    let crc = byte;
    for (let bit = 0; bit < 8; bit += 1) crc = (crc >>> 1) ^ ((crc & 1) * POLYNOMIAL);
    tables[byte] = crc;
  }
  for (let i = 256; i < tables.length; i += 1) {
    const previous = tables[i - 256] ?? 0;
    tables[i] = (previous >>> 8) ^ (tables[previous & 255] ?? 0);
  }
  return tables;
}

/**
 * Returns the CRC of the bytes in [start, end) as an unsigned 32-bit number. To continue an earlier
 * computation, pass its result as `seed`.
 */
export function crc32c(bytes: Uint8Array, start = 0, end = bytes.length, seed = 0): number {
  /* eslint-disable @typescript-eslint/no-non-null-assertion -- all indices are within TABLES and `bytes` */
  const t = TABLES;
  let crc = ~seed;
  let at = start;
  for (; at + SLICES <= end; at += SLICES) {
    const low =
      crc ^ (bytes[at]! | (bytes[at + 1]! << 8) | (bytes[at + 2]! << 16) | (bytes[at + 3]! << 24));
    crc =
      t[1792 + (low & 255)]! ^
      t[1536 + ((low >>> 8) & 255)]! ^
      t[1280 + ((low >>> 16) & 255)]! ^
      t[1024 + (low >>> 24)]! ^
      t[768 + bytes[at + 4]!]! ^
      t[512 + bytes[at + 5]!]! ^
      t[256 + bytes[at + 6]!]! ^
      t[bytes[at + 7]!]!;
  }
  for (; at < end; at += 1) crc = (crc >>> 8) ^ t[(crc ^ bytes[at]!) & 255]!;
  /* eslint-enable @typescript-eslint/no-non-null-assertion -- end of the table lookups */
  return ~crc >>> 0;
}
