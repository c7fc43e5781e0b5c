/*
 * Encodes, validates and merges the sectors of the on-disk write-intent bitmap of a RAID 1 mirror
 * (../format.md).
 *
 * The bitmap area has two parts. The first holds one state byte per region (`REGION_STATE`). The
 * second holds an out-of-sync bitmap for each of the 64 slots (leg numbers), with one bit per
 * region that the leg in that slot has missed. Every 512-byte sector starts with a 16-byte header
 * (CRC-32C, a tag that identifies the mirror, sector index, sequence number), so that each sector
 * can be validated alone.
 */

import { assert, getItem, getByte } from '../../base/assert.ts';
import { crc32c } from '../../base/crc32c.ts';
import { SECTOR_SIZE } from '../../base/units.ts';
import { putHex } from './bytes.ts';
import {
  locateOutOfSyncBitmap,
  OUT_OF_SYNC_BITS_PER_SECTOR,
  BITMAP_HEADER_BYTES,
  computeBitmapLayout,
  STATES_PER_SECTOR,
  type BitmapLayout,
} from './layout.ts';
import { RegionBitset } from '../bitset.ts';

/**
 * The values of a region's state byte. The numeric order matters, because merging keeps the
 * highest.
 */
export const REGION_STATE = {
  NEVER_WRITTEN: 0,
  CLEAN: 1,
  /**
   * The in-sync legs may differ in the region after a crash, and other legs may have missed writes
   * to it.
   */
  DIRTY: 2,
} as const;

/** While the superblock has the flag `isZeroing`, only these bits of a state byte hold the REGION_STATE. */
export const STATE_MASK = 3;

/** The two extreme values of the other bits, which say how much of the region is not zeroed yet. */
export const UNZEROED = { NONE: 0, WHOLE: 0xfc } as const;

/** Returns those bits for the given numbers of unzeroed eighths at the start and at the end of a region. */
export function packUnzeroed(head: number, tail: number): number {
  return head + tail >= 8 ? UNZEROED.WHOLE : (head << 2) | (tail << 5);
}

export function unpackHead(stateByte: number): number {
  return (stateByte >> 2) & 7;
}

export function unpackTail(stateByte: number): number {
  return stateByte >> 5;
}

export function computeMirrorTag(mirrorUuid: string): number {
  const bytes = new Uint8Array(16);
  putHex(bytes, 0, mirrorUuid);
  return crc32c(bytes);
}

/**
 * Writes the header of the bitmap sector that starts at `bytes[offset]`. The payload must already
 * be in place, because the header includes the checksum. `index` is the sector's position in the
 * bitmap area. Only the low 32 bits of `sequence` are stored.
 */
export function sealBitmapSector(
  bytes: Uint8Array,
  offset: number,
  index: number,
  mirrorTag: number,
  sequence: number,
): void {
  const view = new DataView(bytes.buffer, bytes.byteOffset + offset, SECTOR_SIZE);
  view.setUint32(4, mirrorTag, true);
  view.setUint32(8, index, true);
  view.setUint32(12, sequence >>> 0, true);
  view.setUint32(0, crc32c(bytes, offset + 4, offset + SECTOR_SIZE), true);
}

/**
 * Returns true if the sector at `bytes[offset]` has the expected mirror tag, index and checksum.
 */
export function isValidBitmapSector(
  bytes: Uint8Array,
  offset: number,
  index: number,
  mirrorTag: number,
): boolean {
  const view = new DataView(bytes.buffer, bytes.byteOffset + offset, SECTOR_SIZE);
  if (view.getUint32(4, true) !== mirrorTag || view.getUint32(8, true) !== index) return false;
  return view.getUint32(0, true) === crc32c(bytes, offset + 4, offset + SECTOR_SIZE);
}

export function getPayloadOffset(offset: number): number {
  return offset + BITMAP_HEADER_BYTES;
}

export interface BitmapCounts {
  readonly neverWritten: number;
  readonly clean: number;
  readonly dirty: number;
  /** The number of bits set in the out-of-sync bitmap of each slot that was read. */
  readonly outOfSyncBySlot: ReadonlyMap<number, number>;
  readonly badSectors: number;
}

/**
 * The union of the bitmaps read from one or more legs. Call `mergeSector` for every sector read,
 * and then `finish`.
 *
 * Each region gets the highest state and every out-of-sync bit found on any leg, so the result
 * covers every region that any leg's bitmap would resync. If no leg has a valid copy of a sector,
 * all regions of that sector count as dirty or out of sync. Corrupt metadata is therefore never
 * trusted and never prevents assembly (invariant I16). Space is unzeroed only if every valid copy says so,
 * because the mirror hides whatever the legs hold in such space.
 */
export class MergedBitmap {
  readonly layout: BitmapLayout;
  readonly states: Uint8Array;
  /** The unzeroed part of each region (`packUnzeroed`), or undefined without the flag `isZeroing`. */
  readonly unzeroed: Uint8Array | undefined;
  private readonly outOfSyncBySlot = new Map<number, RegionBitset>();
  private readonly mirrorTag: number;
  /** One flag per bitmap sector, which is 1 if some leg supplied a valid copy. */
  private readonly validSectors: Uint8Array;
  private readonly slots: readonly number[];
  private badSectorCount = 0;
  /** For each leg, the number of its valid sectors with region states, and their highest sequence number. */
  private readonly progressByLeg = new Map<number, { sectors: number; sequence: number }>();

  /** `slots` lists the slots whose out-of-sync bitmaps are loaded. All other slots are ignored. */
  constructor(regions: number, mirrorUuid: string, slots: readonly number[], isZeroing = false) {
    this.layout = computeBitmapLayout(regions);
    this.states = new Uint8Array(regions);
    this.unzeroed = isZeroing ? new Uint8Array(regions).fill(UNZEROED.WHOLE) : undefined;
    this.mirrorTag = computeMirrorTag(mirrorUuid);
    this.validSectors = new Uint8Array(this.layout.totalSectors);
    this.slots = slots;
    for (const slot of slots) this.outOfSyncBySlot.set(slot, new RegionBitset(regions));
  }

  /**
   * The number of sectors, from the start of the bitmap area, that cover the states and all
   * requested slots.
   */
  get sectorsToRead(): number {
    const last = Math.max(-1, ...this.slots);
    return last < 0
      ? this.layout.stateSectors
      : locateOutOfSyncBitmap(this.layout, last) + this.layout.outOfSyncSectors;
  }

  /** The highest sequence number in the sectors with region states, or null if one of them is invalid. */
  get sequence(): number | null {
    const isComplete = !this.validSectors.subarray(0, this.layout.stateSectors).includes(0);
    const sequences = [...this.progressByLeg.values()].map(({ sequence }) => sequence);
    return isComplete ? Math.max(...sequences) : null;
  }

  /** The same for each single leg, by slot. A leg with an invalid sector of region states has no entry. */
  get sequenceBySlot(): ReadonlyMap<number, number> {
    return new Map(
      [...this.progressByLeg].flatMap(([slot, { sectors, sequence }]) =>
        sectors === this.layout.stateSectors ? [[slot, sequence]] : [],
      ),
    );
  }

  /**
   * Returns the out-of-sync bitmap of `slot`, which must have been passed to the constructor. A
   * resync of that leg must also copy all dirty regions, which this bitmap need not include.
   */
  getOutOfSync(slot: number): RegionBitset {
    const bits = this.outOfSyncBySlot.get(slot);
    assert(bits !== undefined, 'the out-of-sync bitmap of this slot was not loaded');
    return bits;
  }

  /**
   * Merges the sector at `bytes[offset]`, which was read from position `index` of the bitmap area of
   * the leg in `slot`. Returns false and ignores the sector if the sector is invalid.
   */
  mergeSector(bytes: Uint8Array, offset: number, index: number, slot = 0): boolean {
    if (!isValidBitmapSector(bytes, offset, index, this.mirrorTag)) return false;
    this.validSectors[index] = 1;
    const payloadOffset = getPayloadOffset(offset);
    if (index < this.layout.stateSectors) {
      const header = new DataView(bytes.buffer, bytes.byteOffset + offset, BITMAP_HEADER_BYTES);
      const { sectors = 0, sequence = 0 } = this.progressByLeg.get(slot) ?? {};
      const highest = Math.max(sequence, header.getUint32(12, true));
      this.progressByLeg.set(slot, { sectors: sectors + 1, sequence: highest });
      this.mergeStates(bytes, payloadOffset, index);
    } else this.mergeOutOfSync(bytes, payloadOffset, index);
    return true;
  }

  /**
   * Marks the regions of every sector without a valid copy as dirty or out of sync. Call this once,
   * after all legs have been read.
   */
  finish(): void {
    for (let index = 0; index < this.layout.stateSectors; index += 1) {
      if (this.validSectors[index] !== 0) continue;
      this.badSectorCount += 1;
      const [first, end] = [index * STATES_PER_SECTOR, (index + 1) * STATES_PER_SECTOR];
      this.states.fill(REGION_STATE.DIRTY, first, end);
      this.unzeroed?.fill(UNZEROED.NONE, first, end);
    }
    for (const [slot, bits] of this.outOfSyncBySlot) {
      for (let i = 0; i < this.layout.outOfSyncSectors; i += 1) {
        if (this.validSectors[locateOutOfSyncBitmap(this.layout, slot) + i] !== 0) continue;
        this.badSectorCount += 1;
        const first = i * OUT_OF_SYNC_BITS_PER_SECTOR;
        bits.setRange(
          first,
          Math.min(this.layout.regions, first + OUT_OF_SYNC_BITS_PER_SECTOR) - 1,
        );
      }
    }
  }

  countStates(): BitmapCounts {
    const counts = [0, 0, 0];
    for (const state of this.states) counts[state] = getItem(counts, state) + 1;
    const [neverWritten = 0, clean = 0, dirty = 0] = counts;
    const outOfSyncBySlot = new Map(
      [...this.outOfSyncBySlot].map(([slot, bits]) => [slot, bits.count]),
    );
    return { neverWritten, clean, dirty, outOfSyncBySlot, badSectors: this.badSectorCount };
  }

  private mergeStates(bytes: Uint8Array, payloadOffset: number, index: number): void {
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(this.layout.regions, first + STATES_PER_SECTOR);
    const { unzeroed } = this;
    for (let region = first; region < end; region += 1) {
      const byte = getByte(bytes, payloadOffset + region - first);
      const state = Math.min(unzeroed === undefined ? byte : byte & STATE_MASK, REGION_STATE.DIRTY);
      if (state > getByte(this.states, region)) this.states[region] = state;
      if (unzeroed === undefined) continue;
      const known = getByte(unzeroed, region);
      const head = Math.min(unpackHead(known), unpackHead(byte));
      unzeroed[region] = packUnzeroed(head, Math.min(unpackTail(known), unpackTail(byte)));
    }
  }

  private mergeOutOfSync(bytes: Uint8Array, payloadOffset: number, index: number): void {
    const sectionOffset = index - this.layout.stateSectors;
    const bits = this.outOfSyncBySlot.get(Math.floor(sectionOffset / this.layout.outOfSyncSectors));
    if (bits === undefined) return;
    const first = (sectionOffset % this.layout.outOfSyncSectors) * OUT_OF_SYNC_BITS_PER_SECTOR;
    const count = Math.min(this.layout.regions - first, OUT_OF_SYNC_BITS_PER_SECTOR);
    for (let i = 0; i < count; i += 8) {
      const byte = getByte(bytes, payloadOffset + i / 8);
      for (let bit = 0; bit < 8 && i + bit < count; bit += 1) {
        if (((byte >> bit) & 1) === 1) bits.setRange(first + i + bit, first + i + bit);
      }
    }
  }
}
