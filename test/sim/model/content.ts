/*
 * Converts between the bytes of a sector and the single number that the simulator stores for it.
 *
 * Simulated disks and the reference model keep one 32-bit value per 512-byte sector, so that
 * copying and comparing are cheap. Client data can be reconstructed from that value. Metadata needs
 * its real bytes, so its value is an index into a `RawSectorStore`.
 */

import type { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { SUPERBLOCK_SECTORS } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  type DecodedSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import { at, wordAt } from '../util/at.ts';

/**
 * The content of a sector. 0 means zeros, and other values of client data are the tag of the one
 * write that stored them. In a buffer, the sector is filled with pairs of 32-bit words (tag, sector
 * number), so that misplaced or mixed data can be recognized.
 */
export type SectorValue = number;
export const ZEROS: SectorValue = 0;
/** Bytes that no client has written, such as mixed data, misplaced data or a poisoned buffer. */
export const GARBAGE: SectorValue = 0xffffffff;
/**
 * The initial content of the legs that start in sync, unless they start zeroed. Each other disk
 * starts with FIRST_TAG + 1 + its index.
 */
export const FIRST_TAG: SectorValue = 1;
/** The content of a disk that has been used for something else. */
export const FOREIGN_TAG: SectorValue = 500;

const WORDS_PER_SECTOR = SECTOR_SIZE / 4;
/**
 * Values from here on, except `GARBAGE`, identify metadata sectors. Client tags are always lower.
 */
const FIRST_RAW: SectorValue = 2 ** 30;
/** The number of metadata sectors that `RawSectorStore` allocates at once. */
const SECTORS_PER_CHUNK = 64;
const SUPERBLOCK_SCRATCH = new Uint32Array(SUPERBLOCK_SECTORS * WORDS_PER_SECTOR);

/**
 * Fills one sector of `words`, starting at `wordOffset`, with the pattern for `value` at `sector`.
 */
export function encodeSector(
  words: Uint32Array,
  wordOffset: number,
  value: SectorValue,
  sector: number,
): void {
  if (value === ZEROS || value === GARBAGE) {
    words.fill(value, wordOffset, wordOffset + WORDS_PER_SECTOR);
    return;
  }
  for (let i = wordOffset; i < wordOffset + WORDS_PER_SECTOR; i += 2) {
    words[i] = value;
    words[i + 1] = sector;
  }
}

/**
 * Returns the value that `encodeSector` stored, or `GARBAGE` if the words are not a valid pattern
 * for `sector`.
 */
export function decodeSector(words: Uint32Array, wordOffset: number, sector: number): SectorValue {
  const value = wordAt(words, wordOffset);
  const second = value === ZEROS ? 0 : sector;
  for (let i = wordOffset; i < wordOffset + WORDS_PER_SECTOR; i += 2) {
    if (words[i] !== value || words[i + 1] !== second) return GARBAGE;
  }
  return value;
}

/**
 * Returns true if the value stands for metadata bytes, even if it was found in a disk's data area.
 */
export function isRaw(value: SectorValue): boolean {
  return value >= FIRST_RAW && value !== GARBAGE;
}

/**
 * A buffer that caches its `Uint32Array` view in a property. Caching the views in a WeakMap instead
 * would dominate the garbage collection time.
 */
type BufferWithView = ArrayBufferLike & { cachedWords?: Uint32Array };

/**
 * Returns the whole `ArrayBuffer` underlying `page` as 32-bit words. The view is cached, because
 * creating one costs more than processing a sector.
 */
export function getWordView(page: Uint8Array): Uint32Array {
  const buffer: BufferWithView = page.buffer;
  return (buffer.cachedWords ??= new Uint32Array(buffer));
}

/**
 * Calls `visit` for each sector of the bio's buffer, with the words of the underlying buffer, the
 * sector's offset in those words, and the sector's index within the bio.
 */
export function forEachSector(
  bio: Bio,
  visit: (words: Uint32Array, wordOffset: number, index: number) => void,
): void {
  let index = 0;
  for (let i = 0; i < bio.vecCount && index < bio.sectors; i += 1) {
    const vec = at(bio.vecs, i);
    const words = getWordView(vec.page);
    const first = (vec.page.byteOffset + vec.offset) / 4;
    const end = first + vec.length / 4;
    for (
      let wordOffset = first;
      wordOffset < end && index < bio.sectors;
      wordOffset += WORDS_PER_SECTOR
    ) {
      visit(words, wordOffset, index);
      index += 1;
    }
  }
  if (index !== bio.sectors)
    throw new Error('simulator: the buffer of a bio is smaller than its sector count');
}

/**
 * Stores the real bytes of metadata sectors, and assigns an immutable `SectorValue` to each.
 * Simulated disks store only that value, so torn writes, caches and power cuts affect metadata and
 * data alike.
 */
export class RawSectorStore {
  /**
   * Each chunk holds many sectors, because allocating a single sector costs more than filling it.
   */
  private readonly chunks: Uint32Array[] = [];
  private count = 0;
  private readonly decoded = new Map<string, DecodedSuperblock>();

  /**
   * Stores a copy of the sector at `wordOffset` and returns a new value for it, or `ZEROS` if the
   * sector is all zeros. Equal contents are not deduplicated.
   */
  intern(words: Uint32Array, wordOffset: number): SectorValue {
    let i = wordOffset;
    while (i < wordOffset + WORDS_PER_SECTOR && words[i] === 0) i += 1;
    if (i === wordOffset + WORDS_PER_SECTOR) return ZEROS;
    const value = this.allocate();
    const chunk = this.getChunk(value);
    const first = ((value - FIRST_RAW) % SECTORS_PER_CHUNK) * WORDS_PER_SECTOR;
    for (i = 0; i < WORDS_PER_SECTOR; i += 1) chunk[first + i] = wordAt(words, wordOffset + i);
    return value;
  }

  private allocate(): SectorValue {
    const value = FIRST_RAW + this.count;
    const chunk = Math.floor(this.count / SECTORS_PER_CHUNK);
    this.count += 1;
    if (chunk === this.chunks.length)
      this.chunks.push(new Uint32Array(SECTORS_PER_CHUNK * WORDS_PER_SECTOR));
    return value;
  }

  private getChunk(value: SectorValue): Uint32Array {
    return at(this.chunks, Math.floor((value - FIRST_RAW) / SECTORS_PER_CHUNK));
  }

  private getContent(value: SectorValue): Uint32Array {
    const first = ((value - FIRST_RAW) % SECTORS_PER_CHUNK) * WORDS_PER_SECTOR;
    return this.getChunk(value).subarray(first, first + WORDS_PER_SECTOR);
  }

  /** Returns a new sector with random bytes. */
  createRandom(prng: Prng): SectorValue {
    const value = this.allocate();
    this.getContent(value).set(Uint32Array.from({ length: WORDS_PER_SECTOR }, () => prng.u32()));
    return value;
  }

  /** Returns a copy of a metadata sector with one random bit inverted. */
  flipRandomBit(value: SectorValue, prng: Prng): SectorValue {
    return this.flipBit(value, prng.below(WORDS_PER_SECTOR) * 32 + prng.below(32));
  }

  /**
   * Returns a copy of a metadata sector with one bit inverted. Bit 0 is the lowest bit of byte 0.
   */
  flipBit(value: SectorValue, bit: number): SectorValue {
    const flipped = this.allocate();
    const content = this.getContent(flipped);
    if (value !== ZEROS) content.set(this.getContent(value));
    const word = Math.floor(bit / 32);
    content[word] = wordAt(content, word) ^ (1 << (bit % 32));
    return flipped;
  }

  /**
   * Writes the bytes of the sector `value` into `words` at `wordOffset`. If `value` is not a
   * metadata sector, every word is set to `value` itself.
   */
  copyTo(words: Uint32Array, wordOffset: number, value: SectorValue): void {
    // Fill a sector of client data or garbage with its numeric value. Such a sector is never valid
    // metadata, so the exact pattern does not matter.
    if (value < FIRST_RAW || value === GARBAGE)
      words.fill(value, wordOffset, wordOffset + WORDS_PER_SECTOR);
    else words.set(this.getContent(value), wordOffset);
  }

  /**
   * Decodes the superblock that starts at `values[first]`, for a disk of `sectors` sectors. Results
   * are cached, which is safe because the bytes of a value never change.
   */
  readSuperblock(values: Uint32Array, first: number, sectors: number): DecodedSuperblock {
    let key = String(sectors);
    for (let i = 0; i < SUPERBLOCK_SECTORS; i += 1) {
      const value = wordAt(values, first + i);
      if (value !== ZEROS) key += ` ${i}:${value}`;
    }
    const cached = this.decoded.get(key);
    if (cached !== undefined) return cached;
    for (let i = 0; i < SUPERBLOCK_SECTORS; i += 1) {
      this.copyTo(SUPERBLOCK_SCRATCH, i * WORDS_PER_SECTOR, wordAt(values, first + i));
    }
    const result = decodeSuperblock(new Uint8Array(SUPERBLOCK_SCRATCH.buffer), 0, sectors);
    this.decoded.set(key, result);
    return result;
  }

  /** Returns the bytes of `count` consecutive sectors, starting at `values[first]`. */
  readBytes(values: ArrayLike<SectorValue>, first: number, count: number): Uint8Array {
    const words = new Uint32Array(count * WORDS_PER_SECTOR);
    for (let i = 0; i < count; i += 1)
      this.copyTo(words, i * WORDS_PER_SECTOR, at(values, first + i));
    return new Uint8Array(words.buffer);
  }
}
