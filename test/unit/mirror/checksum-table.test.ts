// Checksums before they are on the legs: made of a write's payload, and kept in a table.
import { sumOfBlock } from '../../../core/base/nh.ts';
import { BioVec } from '../../../core/block/bio.ts';
import { BLOCK_BYTES } from '../../../core/mirror/checksums/block-checksum.ts';
import { PayloadSums } from '../../../core/mirror/checksums/payload.ts';
import { SumTable } from '../../../core/mirror/checksums/table.ts';

const ON_LEG = 77;

describe('sums in memory', () => {
  it('count in place of those on the legs, block by block', () => {
    const table = new SumTable(16);
    table.put(130, 5);
    expect([129, 130, 131].map((n) => table.sumOf(n, ON_LEG))).toEqual([ON_LEG, 5, ON_LEG]);
    expect([0, 1, 2].map((sector) => table.isPending(sector, sector))).toEqual([
      false,
      true,
      false,
    ]);
  });

  it('are forgotten by sectors', () => {
    const table = new SumTable(16);
    table.put(130, 5);
    table.forget(1, 2);
    expect([127, 130, 131, 256].map((n) => table.sumOf(n, ON_LEG))).toEqual([ON_LEG, 0, 0, 0]);
    table.put(256, 9);
    expect([256, 257].map((n) => table.sumOf(n, ON_LEG))).toEqual([9, 0]);
  });

  it('leave when all legs have them, but not what has changed meanwhile', () => {
    const table = new SumTable(16);
    table.put(0, 5);
    table.put(128, 6);
    table.forget(2, 2);
    table.beginSend(0);
    table.put(129, 7);
    table.sent(0);
    expect(table.nextPending(0)).toBe(1);
    expect(table.nextPending(2)).toBe(-1);
    expect([0, 128, 129, 256].map((n) => table.sumOf(n, ON_LEG))).toEqual([ON_LEG, 6, 7, ON_LEG]);
    table.beginSend(0);
    table.sent(0);
    expect(table.nextPending(0)).toBe(-1);
  });

  it('are forgotten while they are sent', () => {
    const table = new SumTable(16);
    table.put(0, 5);
    table.beginSend(0);
    table.forget(0, 0);
    table.sent(0);
    expect([0, 1].map((n) => table.sumOf(n, ON_LEG))).toEqual([0, 0]);
  });

  it('are not known where there is no room for them, until that is on the legs', () => {
    const table = new SumTable(16, 1);
    table.put(0, 5);
    table.put(128, 6);
    expect([0, 128, 129].map((n) => table.sumOf(n, ON_LEG))).toEqual([5, 0, 0]);
    table.beginSend(0);
    expect([0, 128, 129].map((n) => table.sumOf(n, ON_LEG))).toEqual([5, 0, 0]);
    table.sent(0);
    table.put(129, 8);
    expect([128, 129].map((n) => table.sumOf(n, ON_LEG))).toEqual([ON_LEG, 8]);
  });
});

const page = new Uint8Array(8 * BLOCK_BYTES).map((_, i) => (i * 31 + (i >> 8)) & 255);
const vec = (offset: number, length: number): BioVec => new BioVec(page, offset, length);

it.each([
  ['one piece that lies on pages', [vec(4096, 12288)], 0],
  ['one that does not', [vec(512, 12288)], 0],
  ['a write that begins within a block', [vec(4096, 12288)], 1536],
  ['many short pieces', [512, 1024, 5000, 2000, 100, 5000].map((n, i) => vec(i * 3000, n)), 512],
])('the sums of %s are those of its bytes', (_, vecs, first) => {
  const all = Buffer.concat(
    vecs.map(({ offset, length }) => page.subarray(offset, offset + length)),
  );
  const sums = new PayloadSums();
  sums.begin(vecs);
  let seen = 0;
  for (let from = first; from + BLOCK_BYTES <= all.length; from += BLOCK_BYTES) {
    expect(sums.sumAt(from, seen)).toBe(sumOfBlock(all, from, seen));
    seen += 1;
  }
  expect(seen).toBeGreaterThan(1);
});
