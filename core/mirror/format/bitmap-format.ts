import { assert } from '../../base/assert.ts';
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
import { RegionBitset } from '../bitmap/bitset.ts';

/** A region as the map on the legs knows it; what a leg lacks is said beside, in its own section. */
export const REGION_STATE = {
  /** No client has ever written there. */
  NEVER_WRITTEN: 0,
  CLEAN: 1,
  /** Members may differ there after a crash, and a leg that is out may lack it. */
  DIRTY: 2,
} as const;

/** What ties a sector of a map to its set. */
export function computeMirrorTag(mirrorUuid: string): number {
  const bytes = new Uint8Array(16);
  putHex(bytes, 0, mirrorUuid);
  return crc32c(bytes);
}

/** The one thing that tells a torn or rotten sector of a map from a whole one. */
export const BITMAP_CHECKSUM = {
  matches(stored: number, computed: number): boolean {
    return stored === computed;
  },
};

/** Completes the sector bytes[at .. at + 512) of a map, whose payload is there already. */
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

/** True: it is sector `index` of this set's map, as it was written. */
function isValidBitmapSector(
  bytes: Uint8Array,
  offset: number,
  index: number,
  mirrorTag: number,
): boolean {
  const view = new DataView(bytes.buffer, bytes.byteOffset + offset, SECTOR_SIZE);
  if (view.getUint32(4, true) !== mirrorTag || view.getUint32(8, true) !== index) return false;
  return BITMAP_CHECKSUM.matches(
    view.getUint32(0, true),
    crc32c(bytes, offset + 4, offset + SECTOR_SIZE),
  );
}

/** Where the payload of a map sector begins. */
export function getPayloadOffset(offset: number): number {
  return offset + BITMAP_HEADER_BYTES;
}

/** Counts for people. */
export interface BitmapCounts {
  readonly neverWritten: number;
  readonly clean: number;
  readonly dirty: number;
  /** Regions that the leg in this slot lacks by its section, for each slot that was read. */
  readonly outOfSyncBySlot: ReadonlyMap<number, number>;
  /** Sectors of the map that could not be believed on any leg. */
  readonly badSectors: number;
}

/**
 * The map as found on one leg or several. What several legs say is joined: a mark of any of them
 * counts, so it is a superset of what any of them demands. A sector that none can show counts as
 * dirty and lacking throughout (I16).
 */
export class MergedBitmap {
  readonly layout: BitmapLayout;
  readonly states: Uint8Array;
  private readonly outOfSyncBySlot = new Map<number, RegionBitset>();
  private readonly mirrorTag: number;
  /** One flag a sector: some leg has shown it. */
  private readonly validSectors: Uint8Array;
  private readonly slots: readonly number[];
  private badSectorCount = 0;

  /** `slots`: whose lack bits are wanted. */
  constructor(regions: number, mirrorUuid: string, slots: readonly number[]) {
    this.layout = computeBitmapLayout(regions);
    this.states = new Uint8Array(regions);
    this.mirrorTag = computeMirrorTag(mirrorUuid);
    this.validSectors = new Uint8Array(this.layout.totalSectors);
    this.slots = slots;
    for (const slot of slots) this.outOfSyncBySlot.set(slot, new RegionBitset(regions));
  }

  /** How many sectors of the map, from its start, say all that is wanted. */
  get sectorsToRead(): number {
    const last = Math.max(-1, ...this.slots);
    return last < 0
      ? this.layout.stateSectors
      : locateOutOfSyncBitmap(this.layout, last) + this.layout.outOfSyncSectors;
  }

  /** Regions the leg in `slot` lacks, beside those that are dirty. */
  getOutOfSync(slot: number): RegionBitset {
    const bits = this.outOfSyncBySlot.get(slot);
    assert(bits !== undefined, 'the out-of-sync bitmap of this slot was not loaded');
    return bits;
  }

  get badSectors(): number {
    return this.badSectorCount;
  }

  /** bytes[at ..) is sector `index` of some leg's map. False: it cannot be believed. */
  mergeSector(bytes: Uint8Array, offset: number, index: number): boolean {
    if (!isValidBitmapSector(bytes, offset, index, this.mirrorTag)) return false;
    this.validSectors[index] = 1;
    const payloadOffset = getPayloadOffset(offset);
    if (index < this.layout.stateSectors) this.mergeStates(bytes, payloadOffset, index);
    else this.mergeOutOfSync(bytes, payloadOffset, index);
    return true;
  }

  /** All legs have been read: what nobody could show is taken for the worst. */
  finish(): void {
    for (let index = 0; index < this.layout.stateSectors; index += 1) {
      if (this.validSectors[index] !== 0) continue;
      this.badSectorCount += 1;
      this.states.fill(
        REGION_STATE.DIRTY,
        index * STATES_PER_SECTOR,
        (index + 1) * STATES_PER_SECTOR,
      );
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
    for (const state of this.states) counts[state] = (counts[state] ?? 0) + 1;
    const [neverWritten = 0, clean = 0, dirty = 0] = counts;
    const outOfSyncBySlot = new Map(
      [...this.outOfSyncBySlot].map(([slot, bits]) => [slot, bits.count]),
    );
    return { neverWritten, clean, dirty, outOfSyncBySlot, badSectors: this.badSectorCount };
  }

  private mergeStates(bytes: Uint8Array, payloadOffset: number, index: number): void {
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(this.layout.regions, first + STATES_PER_SECTOR);
    for (let region = first; region < end; region += 1) {
      // A state that a later version may know is taken for the worst.
      const state = Math.min(bytes[payloadOffset + region - first] ?? 0, REGION_STATE.DIRTY);
      if (state > (this.states[region] ?? 0)) this.states[region] = state;
    }
  }

  private mergeOutOfSync(bytes: Uint8Array, payloadOffset: number, index: number): void {
    const sectionOffset = index - this.layout.stateSectors;
    const bits = this.outOfSyncBySlot.get(Math.floor(sectionOffset / this.layout.outOfSyncSectors));
    if (bits === undefined) return;
    const first = (sectionOffset % this.layout.outOfSyncSectors) * OUT_OF_SYNC_BITS_PER_SECTOR;
    const count = Math.min(this.layout.regions - first, OUT_OF_SYNC_BITS_PER_SECTOR);
    for (let i = 0; i < count; i += 8) {
      const byte = bytes[payloadOffset + i / 8] ?? 0;
      for (let bit = 0; bit < 8 && i + bit < count; bit += 1) {
        if (((byte >> bit) & 1) === 1) bits.setRange(first + i + bit, first + i + bit);
      }
    }
  }
}
