// Checksums before they are on the legs: made of a write's payload, and kept in a table.
import { computeBlockChecksum } from '../../../core/base/nh.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { CHECKSUM_BLOCK_BYTES } from '../../../core/mirror/checksums/block-checksum.ts';
import { PayloadChecksummer } from '../../../core/mirror/checksums/payload.ts';
import { ChecksumTable } from '../../../core/mirror/checksums/table.ts';

const ON_DISK_CHECKSUM = 77;

describe('sums in memory', () => {
  it('count in place of those on the legs, block by block', () => {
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

  it('are forgotten by sectors', () => {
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

  it('leave when all legs have them, but not what has changed meanwhile', () => {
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

  it('are forgotten while they are sent', () => {
    const table = new ChecksumTable(16);
    table.put(0, 5);
    table.beginWriteback(0);
    table.invalidate(0, 0);
    table.finishWriteback(0);
    expect([0, 1].map((block) => table.get(block, ON_DISK_CHECKSUM))).toEqual([0, 0]);
  });

  it('are not known where there is no room for them, until that is on the legs', () => {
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
const vec = (offset: number, length: number): BioVec => new BioVec(page, offset, length);

it.each([
  ['one piece that lies on pages', [vec(4096, 12288)], 0],
  ['one that does not', [vec(512, 12288)], 0],
  ['a write that begins within a block', [vec(4096, 12288)], 1536],
  [
    'many short pieces',
    [512, 1024, 5000, 2000, 100, 5000].map((block, i) => vec(i * 3000, block)),
    512,
  ],
])('the sums of %s are those of its bytes', (_, vecs, firstOffset) => {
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
