import { assert } from '../base/assert.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import { Extent, EXTENT_FLAG } from '../block/extent.ts';

/** Chunks of one READ's reply, at most. A power of two. */
export const MAX_READ_EXTENTS = 4;
/** A shorter READ is not looked at: two system calls cost more than some pages of zeros. */
const MIN_SPARSE_READ_BYTES = 64 * 1024;
/** A shorter hole is sent as zeros: a chunk of its own costs more. */
const MIN_HOLE_BYTES = 16 * 1024;

/** Each takes a while, and nobody else is served meanwhile (block-status.ts has as many). What lies behind is data. */
const MAX_LOOKUPS = 64;

/**
 * A READ's range as stretches of data and of holes, as the device knows them when the request
 * comes. What is not worth a chunk is data: the hole reads as zeros.
 */
export class ReadExtents {
  count = 1;
  private readonly starts = new Float64Array(MAX_READ_EXTENTS);
  private readonly holes = new Uint8Array(MAX_READ_EXTENTS);
  private readonly extent = new Extent();

  getStart(index: number): number {
    return this.starts[index]!;
  }

  isHole(index: number): boolean {
    return this.holes[index] === 1;
  }

  /** Nothing is known: one stretch of data. */
  setAllData(offset: number): void {
    this.count = 1;
    this.starts[0] = offset;
    this.holes[0] = 0;
  }

  /** `isOne`: a single chunk has to answer, so only a hole from end to end counts. */
  scan(device: BlockDevice, offset: number, lengthBytes: number, isSingleChunk: boolean): void {
    this.setAllData(offset);
    if (lengthBytes < MIN_SPARSE_READ_BYTES || device.getAllocation === undefined) return;
    const end = offset + lengthBytes;
    let at = offset;
    for (let lookups = 0; at < end; lookups += 1) {
      const canLookUp = lookups < MAX_LOOKUPS;
      const isHole = canLookUp && this.lookUpIsZero(device, at, end);
      const to = canLookUp ? this.getExtentEnd(at, end) : end;
      const sendAsHole = isHole && (to - at >= MIN_HOLE_BYTES || to === end);
      if (at === offset) this.holes[0] = sendAsHole ? 1 : 0;
      else if (!this.add(at, sendAsHole)) return;
      if (isSingleChunk && this.count > 1) {
        this.setAllData(offset);
        return;
      }
      at = to;
    }
  }

  /** False: there is no place for it, and the last stretch of data takes what follows. */
  private add(at: number, isHole: boolean): boolean {
    if (isHole === this.isHole(this.count - 1)) return true;
    if (this.count === MAX_READ_EXTENTS) {
      if (!isHole) this.count -= 1;
      return false;
    }
    this.starts[this.count] = at;
    this.holes[this.count] = isHole ? 1 : 0;
    this.count += 1;
    return true;
  }

  private lookUpIsZero(device: BlockDevice, at: number, end: number): boolean {
    const sector = Math.floor(at / SECTOR_SIZE);
    const sectors = Math.ceil(end / SECTOR_SIZE) - sector;
    device.getAllocation!(sector, sectors, this.extent);
    assert(
      this.extent.sectors > 0 && this.extent.sectors <= sectors,
      'an extent lies outside the requested range',
    );
    return (this.extent.flags & EXTENT_FLAG.ZERO) !== 0;
  }

  private getExtentEnd(at: number, end: number): number {
    const to = sectorsToBytes(Math.floor(at / SECTOR_SIZE) + this.extent.sectors);
    return to < end ? to : end;
  }
}
