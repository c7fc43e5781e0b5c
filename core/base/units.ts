// Converts between sectors and bytes, parses sizes, and formats sizes and counts.

/** A sector is always 512 bytes, regardless of a device's logical block size. */
export const SECTOR_SIZE = 512;
export const PAGE_SIZE = 4096;

/**
 * The largest byte offset or length, 2^53 - 1. A JavaScript number cannot represent all larger
 * integers exactly.
 */
export const MAX_BYTES = Number.MAX_SAFE_INTEGER;
export const MAX_SECTORS = Math.floor(MAX_BYTES / SECTOR_SIZE);

/** Converts to bytes. The result is exact for any value up to MAX_SECTORS (2^44 - 1). */
export function sectorsToBytes(sectors: number): number {
  return sectors * SECTOR_SIZE;
}

export function sectorsFloor(bytes: number): number {
  return Math.floor(bytes / SECTOR_SIZE);
}

export function sectorsCeil(bytes: number): number {
  return Math.ceil(bytes / SECTOR_SIZE);
}

export function isPowerOfTwo(value: number): boolean {
  if (!Number.isInteger(value) || value < 1) return false;
  // Compare with the exact power, because log2 rounds: log2(2^53 - 1) is exactly 53.
  return 2 ** Math.round(Math.log2(value)) === value;
}

const UNIT_BYTES: Readonly<Record<string, number>> = {
  '': 1,
  b: 1,
  s: SECTOR_SIZE,
  k: 2 ** 10,
  kib: 2 ** 10,
  m: 2 ** 20,
  mib: 2 ** 20,
  g: 2 ** 30,
  gib: 2 ** 30,
  t: 2 ** 40,
  tib: 2 ** 40,
  p: 2 ** 50,
  pib: 2 ** 50,
};

/** Describes the syntax that `parseSize` accepts, for error messages. */
export const SIZE_FORMAT = 'a size such as 4096, 64KiB, 64K, 1GiB, 1G or 8s (sectors)';

/**
 * Parses a size such as `4096`, `64K`, `64KiB`, `1.25G` or `8s` (sectors), and returns the number
 * of bytes. Units are binary and case-insensitive. Returns undefined if the text is invalid or the
 * size exceeds 2^53 - 1.
 *
 * A size that is not a whole number of bytes, such as `1.1G`, is rounded down to a multiple of 4096
 * if the unit is M or larger, and is invalid with a smaller unit.
 */
export function parseSize(text: string): number | undefined {
  const match = /^(\d+(?:\.\d+)?)\s*([a-z]*)$/i.exec(text.trim());
  if (match === null) return undefined;
  const unit = UNIT_BYTES[(match[2] ?? '').toLowerCase()];
  if (unit === undefined) return undefined;
  const exact = Number(match[1]) * unit;
  // A size such as 1.1G is not a whole number of bytes, so round it down to whole pages. With a
  // unit smaller than a page, such a size is rejected instead.
  const bytes = Number.isInteger(exact) || unit < PAGE_SIZE ? exact : exact - (exact % PAGE_SIZE);
  return Number.isSafeInteger(bytes) ? bytes : undefined;
}

/** Formats a size for display, with rounding. For example, 1610612736 becomes `1.50 GiB`. */
export function formatBytes(bytes: number): string {
  const names = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  let value = bytes;
  let index = 0;
  while (value >= 1024 && index < names.length - 1) {
    value /= 1024;
    index += 1;
  }
  const digits = Number.isInteger(value) ? 0 : value < 10 ? 2 : 1;
  return `${value.toFixed(digits)} ${names[index] ?? ''}`;
}

/** Returns a count with its noun, such as "1 sector" or "8 sectors". */
export function pluralize(count: number, noun: string, plural = `${noun}s`): string {
  return `${count} ${count === 1 ? noun : plural}`;
}
