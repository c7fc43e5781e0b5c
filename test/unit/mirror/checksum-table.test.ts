// Tests the in-memory side of data checksums: `ChecksumTable`, which holds checksums until they
// have been written back to the legs, and `PayloadChecksummer`, which computes them from the
// payload of a write.
//
// Each 4 KiB data block has one checksum, and 0 means unknown. A sector of the checksum area holds
// 128 checksums, so blocks 0 to 127 belong to sector 0, blocks 128 to 255 to sector 1, and so on.
// `put` and `get` take block numbers, while `invalidate` and `isPending` take an inclusive range of
// checksum sectors.
//
// The constructor of the table takes the number of checksum sectors, and optionally the maximum
// number of sectors for which the table can hold checksums. A sector is pending until it has been
// written back. `nextPending` returns the first pending sector at or after its argument, or -1.
import { computeBlockChecksum } from '../../../core/base/nh.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../../core/mirror/checksums/block-checksum.ts';
import { PayloadChecksummer } from '../../../core/mirror/checksums/payload.ts';
import { ChecksumTable } from '../../../core/mirror/checksums/table.ts';

/** The value that the tests pass to `get` as the checksum stored on the legs. */
const ON_DISK_CHECKSUM = 77;

describe('ChecksumTable', () => {
  it('overrides the on-disk checksum only for blocks that have changed', () => {
    const table = new ChecksumTable(16);
    table.put(130, 5);
    expect([129, 130, 131].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([
      ON_DISK_CHECKSUM,
      5,
      ON_DISK_CHECKSUM,
    ]);
    expect([0, 1, 2].map((sector) => table.isPending(sector, sector))).toEqual([
      false,
      true,
      false,
    ]);
  });

  it('reports every checksum of an invalidated sector as unknown', () => {
    const table = new ChecksumTable(16);
    table.put(130, 5);
    table.invalidate(1, 2);
    expect([127, 130, 131, 256].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([
      ON_DISK_CHECKSUM,
      0,
      0,
      0,
    ]);
    table.put(256, 9);
    expect([256, 257].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([9, 0]);
  });

  it('drops checksums after writeback, except in sectors that changed during the writeback', () => {
    const table = new ChecksumTable(16);
    table.put(0, 5);
    table.put(128, 6);
    table.invalidate(2, 2);
    table.beginWriteback(0);
    table.put(129, 7);
    table.finishWriteback(0);
    expect(table.nextPending(0)).toBe(1);
    expect(table.nextPending(2)).toBe(-1);
    expect([0, 128, 129, 256].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([
      ON_DISK_CHECKSUM,
      6,
      7,
      ON_DISK_CHECKSUM,
    ]);
    table.beginWriteback(0);
    table.finishWriteback(0);
    expect(table.nextPending(0)).toBe(-1);
  });

  it('keeps a sector unknown if it was invalidated during its writeback', () => {
    const table = new ChecksumTable(16);
    table.put(0, 5);
    table.beginWriteback(0);
    table.invalidate(0, 0);
    table.finishWriteback(0);
    expect([0, 1].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([0, 0]);
  });

  it('reports checksums that do not fit in the table as unknown until the next writeback', () => {
    const table = new ChecksumTable(16, 1);
    table.put(0, 5);
    table.put(128, 6);
    expect([0, 128, 129].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([5, 0, 0]);
    table.beginWriteback(0);
    expect([0, 128, 129].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([5, 0, 0]);
    table.finishWriteback(0);
    table.put(129, 8);
    expect([128, 129].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([
      ON_DISK_CHECKSUM,
      8,
    ]);
  });
});

const page = new Uint8Array(8 * CHECKSUM_BLOCK_BYTES).map((_, i) => (i * 31 + (i >> 8)) & 255);
/** Returns a bio segment that covers `length` bytes of the patterned buffer `page`. */
const vec = (offset: number, length: number): BioVec => new BioVec(page, offset, length);

it.each([
  ['one page-aligned segment', [vec(4096, 12288)], 0],
  ['one unaligned segment', [vec(512, 12288)], 0],
  ['a write that starts inside a block', [vec(4096, 12288)], 1536],
  [
    'many short segments',
    [512, 1024, 5000, 2000, 100, 5000].map((length, i) => vec(i * 3000, length)),
    512,
  ],
])('computes the same checksums as for a contiguous buffer: %s', (_, vecs, firstOffset) => {
  const payload = Buffer.concat(
    vecs.map(({ offset, length }) => page.subarray(offset, offset + length)),
  );
  const checksummer = new PayloadChecksummer();
  checksummer.begin(vecs);
  let block = 0;
  for (
    let byteOffset = firstOffset;
    byteOffset + CHECKSUM_BLOCK_BYTES <= payload.length;
    byteOffset += CHECKSUM_BLOCK_BYTES
  ) {
    expect(checksummer.computeAt(byteOffset, block)).toBe(
      computeBlockChecksum(payload, byteOffset, block),
    );
    block += 1;
  }
  expect(block).toBeGreaterThan(1);
});
