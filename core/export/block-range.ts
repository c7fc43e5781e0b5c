/*
 * Geometry and buffer helpers for serving unaligned NBD requests. A device accepts only whole
 * logical blocks, but an NBD client may request any byte range. For an unaligned write, request.ts
 * therefore reads the partial blocks at both ends, combines them with the client's data using the
 * functions here, and writes whole blocks back (read-modify-write).
 */

import { assert } from '../base/assert.ts';

/**
 * A client's byte range, together with the logical blocks that cover it. X marks the client's
 * bytes:
 *
 *     |<-- head block -->|<- inner blocks ->|<-- tail block -->|
 *     |........XXXXXXXXXX|XXXXXXXXXXXXXXXXXX|XXXXXXXXXX........|
 *     |<------>|         ^ innerStart                 |<------>|
 *     headPadBytes                                  tailPadBytes
 *     ^ alignedStart                        ^ tailBlockStart
 *     |<-------------------- alignedBytes -------------------->|
 *
 * Only a partially covered block counts as a head or tail block. An unaligned range inside a single
 * block has a head block, possibly with padding on both sides, and no tail block. All values are in
 * bytes.
 */
export class BlockRange {
  blockBytes = 512;
  headPadBytes = 0;
  tailPadBytes = 0;
  alignedStart = 0;
  alignedBytes = 0;

  set(offset: number, lengthBytes: number, blockBytes: number): void {
    const end = offset + lengthBytes;
    const remainder = end % blockBytes;
    this.blockBytes = blockBytes;
    this.headPadBytes = offset % blockBytes;
    this.tailPadBytes = remainder === 0 ? 0 : blockBytes - remainder;
    this.alignedStart = offset - this.headPadBytes;
    this.alignedBytes = end + this.tailPadBytes - this.alignedStart;
    assert(this.alignedBytes % blockBytes === 0, 'the covering range is not block-aligned');
  }

  /**
   * Drops the head and tail blocks, leaving only the blocks that the client's range covers
   * completely.
   */
  shrinkToWholeBlocks(): void {
    this.set(this.innerStart, this.innerBytes, this.blockBytes);
  }

  get isAligned(): boolean {
    return this.headPadBytes === 0 && this.tailPadBytes === 0;
  }

  get hasHead(): boolean {
    return (
      this.headPadBytes > 0 || (this.tailPadBytes > 0 && this.alignedBytes === this.blockBytes)
    );
  }

  get hasTail(): boolean {
    return this.tailPadBytes > 0 && this.alignedBytes > this.blockBytes;
  }

  /**
   * Device offset of the first completely covered block. There is no such block if `innerBytes` is
   * 0.
   */
  get innerStart(): number {
    return this.hasHead ? this.alignedStart + this.blockBytes : this.alignedStart;
  }

  get innerBytes(): number {
    const edges = (this.hasHead ? 1 : 0) + (this.hasTail ? 1 : 0);
    return this.alignedBytes - edges * this.blockBytes;
  }

  get tailBlockStart(): number {
    return this.alignedStart + this.alignedBytes - this.blockBytes;
  }
}

/**
 * Copies the padding of the head block, which was read from the device to `bytes[readOffset]`, into
 * the write buffer that starts at `bytes[slot]`. The write buffer spans the whole aligned range and
 * already contains the client's data. For a range inside a single block, this also copies the
 * padding that follows the data.
 */
export function mergeHead(
  bytes: Uint8Array,
  slot: number,
  readOffset: number,
  range: BlockRange,
): void {
  assert(range.hasHead, 'the range has no partial head block');
  bytes.copyWithin(slot, readOffset, readOffset + range.headPadBytes);
  if (range.alignedBytes === range.blockBytes) mergeTail(bytes, slot, readOffset, range);
}

/**
 * Copies the padding of the last block, which was read from the device to `bytes[readOffset]`, to
 * the end of the write buffer that starts at `bytes[slot]`.
 */
export function mergeTail(
  bytes: Uint8Array,
  slot: number,
  readOffset: number,
  range: BlockRange,
): void {
  const blockEnd = readOffset + range.blockBytes;
  bytes.copyWithin(
    slot + range.alignedBytes - range.tailPadBytes,
    blockEnd - range.tailPadBytes,
    blockEnd,
  );
}

/** Zeroes the client's part of the head block, which was read from the device to `bytes[at]`. */
export function zeroHead(bytes: Uint8Array, at: number, range: BlockRange): void {
  assert(range.hasHead, 'the range has no partial head block');
  const isOnlyBlock = range.alignedBytes === range.blockBytes;
  bytes.fill(
    0,
    at + range.headPadBytes,
    at + range.blockBytes - (isOnlyBlock ? range.tailPadBytes : 0),
  );
}

/** Zeroes the client's part of the tail block, which was read from the device to `bytes[at]`. */
export function zeroTail(bytes: Uint8Array, at: number, range: BlockRange): void {
  assert(range.hasTail, 'the range has no partial tail block');
  bytes.fill(0, at, at + range.blockBytes - range.tailPadBytes);
}
