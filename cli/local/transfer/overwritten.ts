/*
 * Determines how much space a restore or replication needs in the snapshot store of its target. The
 * snapshot of the earlier content needs one slot for each chunk that is written, unless that chunk
 * held only zeros (core/snapshot/README.md).
 */

import type { ByteRange } from '../../../core/control/snapshots.ts';
import { holdingState, WINDOW_BYTES, type TransferSource, type TransferTarget } from './plan.ts';
import {
  addRange,
  alignRanges,
  countBytes,
  getEnd,
  intersect,
  splitRange,
  toRange,
} from './ranges.ts';

const READ_BYTES = 2 ** 20;

/** A set of chunks, whose memory use does not depend on how scattered they are. */
export class ChunkSet {
  readonly chunkBytes: number;
  private readonly isMember: Uint8Array;

  constructor(chunkBytes: number, sizeBytes: number) {
    this.chunkBytes = chunkBytes;
    this.isMember = new Uint8Array(Math.ceil(sizeBytes / chunkBytes));
  }

  add(range: ByteRange): void {
    this.isMember.fill(1, ...this.toChunks(range));
  }

  list(range: ByteRange): ByteRange[] {
    const { chunkBytes, isMember } = this;
    const ranges: ByteRange[] = [];
    for (let [chunk, end] = this.toChunks(range); chunk < end; chunk += 1)
      if (isMember[chunk] === 1) addRange(ranges, chunk * chunkBytes, (chunk + 1) * chunkBytes);
    return intersect(ranges, [range]);
  }

  private toChunks(range: ByteRange): [first: number, end: number] {
    const { chunkBytes } = this;
    return [Math.floor(range.offsetBytes / chunkBytes), Math.ceil(getEnd(range) / chunkBytes)];
  }
}

/**
 * Returns a target that reads like `target` and claims to hold the source's checkpoint, but only
 * reports the ranges that a transfer would change.
 */
export function toDryRun(
  source: TransferSource,
  target: Pick<TransferTarget, 'needsZeros' | 'listData' | 'read'>,
  onChange: (range: ByteRange) => void,
): TransferTarget {
  const report = (range: ByteRange): Promise<void> => {
    onChange(range);
    return Promise.resolve();
  };
  return {
    state: holdingState(source.checkpoint.id, source.sizeBytes),
    needsZeros: target.needsZeros,
    listData: (ranges) => target.listData(ranges),
    read: (buffer, offsetBytes) => target.read(buffer, offsetBytes),
    write: ({ length }, offsetBytes) => report({ offsetBytes, lengthBytes: length }),
    zero: report,
    saveState: () => Promise.resolve(),
  };
}

/** Returns those of the chunks below `endBytes` that are not holes, and their size. Reads no data. */
export async function selectAllocated(
  chunks: ChunkSet,
  target: Pick<TransferTarget, 'listData'>,
  endBytes: number,
): Promise<{ allocated: ChunkSet; allocatedBytes: number }> {
  const { chunkBytes } = chunks;
  const allocated = new ChunkSet(chunkBytes, endBytes);
  let allocatedBytes = 0;
  for (const window of splitRange(toRange(0, endBytes), WINDOW_BYTES)) {
    const ranges = alignRanges(await target.listData(chunks.list(window)), chunkBytes, [window]);
    for (const range of ranges) allocated.add(range);
    allocatedBytes += countBytes(ranges);
  }
  return { allocated, allocatedBytes };
}

/**
 * Returns the space that preserving the chunks below `endBytes` takes. Unless the allocated ones
 * fit in `freeBytes`, reads them to leave out the zeros, because a disk reports no holes.
 */
export async function measurePreserved(
  chunks: ChunkSet,
  target: Pick<TransferTarget, 'listData' | 'read'>,
  endBytes: number,
  freeBytes: number,
): Promise<number> {
  const { chunkBytes } = chunks;
  const { allocated, allocatedBytes } = await selectAllocated(chunks, target, endBytes);
  if (allocatedBytes <= freeBytes) return allocatedBytes;
  const buffer = Buffer.alloc(Math.max(READ_BYTES, chunkBytes));
  const zeros = Buffer.alloc(chunkBytes);
  let bytes = 0;
  for (const window of splitRange(toRange(0, endBytes), WINDOW_BYTES)) {
    for (const range of allocated.list(window)) {
      for (const { offsetBytes, lengthBytes } of splitRange(range, buffer.length)) {
        const data = buffer.subarray(0, lengthBytes);
        const isReadable = (await target.read(data, offsetBytes)).length === 0;
        for (let at = 0; at < lengthBytes; at += chunkBytes) {
          const chunk = data.subarray(at, at + chunkBytes);
          if (!isReadable || !chunk.equals(zeros.subarray(0, chunk.length))) bytes += chunkBytes;
        }
      }
    }
  }
  return bytes;
}
