import type { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { SUPERBLOCK_SECTORS } from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  type DecodedSuperblock,
} from '../../../core/mirror/format/superblock.ts';
import { at, wordAt } from '../util/at.ts';

/**
 * What a sector holds, as one number: 0 is zeros, anything else is the tag of the one write that
 * wrote it. On the wire a sector is filled with (tag, sector number) pairs, so that every byte says
 * who wrote it and for where.
 */
export type SectorValue = number;
export const ZEROS: SectorValue = 0;
/** Bytes that no write has ever asked for: a mix, a wrong place, a buffer after its end. */
export const GARBAGE: SectorValue = 0xffffffff;
/** What a sector held before anybody wrote it, on leg n: FIRST_TAG + n. */
export const FIRST_TAG: SectorValue = 1;
/** What a disk holds once somebody else has had it. */
export const FOREIGN_TAG: SectorValue = 500;

const WORDS_PER_SECTOR = SECTOR_SIZE / 4;
/** Contents of metadata have numbers from here on: no write of a client has such a tag. */
const FIRST_RAW: SectorValue = 2 ** 30;
/** Contents of metadata that are kept together. */
const SECTORS_PER_CHUNK = 64;
const SUPERBLOCK_SCRATCH = new Uint32Array(SUPERBLOCK_SECTORS * WORDS_PER_SECTOR);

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

export function decodeSector(words: Uint32Array, wordOffset: number, sector: number): SectorValue {
  const value = wordAt(words, wordOffset);
  const second = value === ZEROS ? 0 : sector;
  for (let i = wordOffset; i < wordOffset + WORDS_PER_SECTOR; i += 2) {
    if (words[i] !== value || words[i + 1] !== second) return GARBAGE;
  }
  return value;
}

/** True: metadata, wherever it lies. */
export function isRaw(value: SectorValue): boolean {
  return value >= FIRST_RAW && value !== GARBAGE;
}

/** A buffer that carries its own view: a WeakMap of them costs the collector more than all else. */
type BufferWithView = ArrayBufferLike & { cachedWords?: Uint32Array };

/** The whole buffer as words: made once a buffer, since a view costs more than a sector. */
export function getWordView(page: Uint8Array): Uint32Array {
  const buffer: BufferWithView = page.buffer;
  return (buffer.cachedWords ??= new Uint32Array(buffer));
}

/** Visits the sectors of a bio's memory: the words, where in them, and the count from its start. */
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
  if (index !== bio.sectors) throw new Error('simulator: a bio with less memory than sectors');
}

/**
 * Sectors that hold real bytes: the metadata of a leg. The medium keeps a number for each content,
 * as for data, so tearing, caches and power cuts treat both alike.
 */
export class RawSectorStore {
  /** Many to a piece: memory for each alone costs more than to fill it. */
  private readonly chunks: Uint32Array[] = [];
  private count = 0;
  private readonly decoded = new Map<string, DecodedSuperblock>();

  /** The number of what is in words[from ..): 0 for zeros. */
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

  /** A content that nobody has written. */
  createRandom(prng: Prng): SectorValue {
    const value = this.allocate();
    this.getContent(value).set(Uint32Array.from({ length: WORDS_PER_SECTOR }, () => prng.u32()));
    return value;
  }

  /** The same but for one bit. */
  flipRandomBit(value: SectorValue, prng: Prng): SectorValue {
    return this.flipBit(value, prng.below(WORDS_PER_SECTOR) * 32 + prng.below(32));
  }

  /** The same but for this bit, counted from the first byte on. */
  flipBit(value: SectorValue, bit: number): SectorValue {
    const flipped = this.allocate();
    const content = this.getContent(flipped);
    if (value !== ZEROS) content.set(this.getContent(value));
    const word = Math.floor(bit / 32);
    content[word] = wordAt(content, word) ^ (1 << (bit % 32));
    return flipped;
  }

  copyTo(words: Uint32Array, wordOffset: number, value: SectorValue): void {
    // What clients have written makes no sense as metadata.
    if (value < FIRST_RAW || value === GARBAGE)
      words.fill(value, wordOffset, wordOffset + WORDS_PER_SECTOR);
    else words.set(this.getContent(value), wordOffset);
  }

  /** The superblock at `first`, on a disk of so many sectors. Decoded once: a content has its number for ever. */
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

  /** The bytes of many sectors, one after the other. */
  readBytes(values: ArrayLike<SectorValue>, first: number, count: number): Uint8Array {
    const words = new Uint32Array(count * WORDS_PER_SECTOR);
    for (let i = 0; i < count; i += 1)
      this.copyTo(words, i * WORDS_PER_SECTOR, at(values, first + i));
    return new Uint8Array(words.buffer);
  }
}
