import { assert } from '../base/assert.ts';

/**
 * A byte range and the whole logical blocks around and inside it. Devices take blocks only; clients
 * may ask for any bytes (proto.md "Size constraints": a client that negotiated nothing may).
 *
 *            lead                                       tail
 *           |<-->|                                     |<-->|
 *   |........XXXXXXXX|XXXXXXXXXXXXXXXX|XXXXXXXXXXXXXXXX.....|        X = the client's bytes
 *   ^ alignedStart     ^ innerStart                      ^ innerEnd    | = block borders
 *   |<- head block ->|                |<-- tail block ----->|
 *   |<------------------ alignedBytes ----------------------->|
 *
 * A range inside one block has a head block, perhaps with a lead and a tail, and no tail block.
 */
export class BlockRange {
  blockBytes = 512;
  /** Bytes of the first block before the range. */
  headPadBytes = 0;
  /** Bytes of the last block behind the range. */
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

  /** From now on only the blocks that are wholly the client's. */
  shrinkToWholeBlocks(): void {
    this.set(this.innerStart, this.innerBytes, this.blockBytes);
  }

  get isAligned(): boolean {
    return this.headPadBytes === 0 && this.tailPadBytes === 0;
  }

  /** The first block is not wholly the client's. */
  get hasHead(): boolean {
    return (
      this.headPadBytes > 0 || (this.tailPadBytes > 0 && this.alignedBytes === this.blockBytes)
    );
  }

  /** The last block is another than the first, and not wholly the client's. */
  get hasTail(): boolean {
    return this.tailPadBytes > 0 && this.alignedBytes > this.blockBytes;
  }

  /** Where the blocks begin that are wholly the client's; there may be none. */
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

/** Of the head block just read, what is not the client's goes around the payload at `slot`. */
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

/** Likewise of the last block. */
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

/** Zeroes the client's part of the head block at `at`. */
export function zeroHead(bytes: Uint8Array, at: number, range: BlockRange): void {
  assert(range.hasHead, 'the range has no partial head block');
  const isOnlyBlock = range.alignedBytes === range.blockBytes;
  bytes.fill(
    0,
    at + range.headPadBytes,
    at + range.blockBytes - (isOnlyBlock ? range.tailPadBytes : 0),
  );
}

/** Likewise of the tail block. */
export function zeroTail(bytes: Uint8Array, at: number, range: BlockRange): void {
  assert(range.hasTail, 'the range has no partial tail block');
  bytes.fill(0, at, at + range.blockBytes - range.tailPadBytes);
}
