// Tests `RegionBitset` (one bit per mirror region) and `PendingWrites` (the writes in flight per
// region). The risky cases are ranges that cover partial 32-bit words, and indexes from 2^31 up,
// where JavaScript's shift operators overflow. All ranges are inclusive.
//
// A region is a fixed-size part of the mirror. In both classes, `next` returns the first set or
// busy region at or after its argument, or -1 if there is none.
import { Prng } from '../../support/util/prng.ts';
import { PendingWrites } from '../../../core/mirror/bitmap/pending-writes.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';

function listSetBits(bits: RegionBitset): number[] {
  const regions: number[] = [];
  for (let region = bits.next(0); region >= 0; region = bits.next(region + 1)) regions.push(region);
  return regions;
}

/** Returns a random inclusive range of indexes below `total`. */
function pickRange(prng: Prng, total: number): readonly [number, number] {
  const bounds = [prng.below(total), prng.below(total)].sort((a, b) => a - b);
  return [bounds[0] ?? 0, bounds[1] ?? 0];
}

it('finds, sets and clears regions above 2^31', () => {
  const bits = new RegionBitset(3 * 2 ** 30);
  const highRegion = 2.5 * 2 ** 30;
  bits.setRange(highRegion, highRegion + 40);
  expect(bits.count).toBe(41);
  expect(bits.next(2 ** 31 - 100)).toBe(highRegion);
  expect(bits.next(highRegion + 41)).toBe(-1);
  bits.clearRange(highRegion - 64, highRegion + 39);
  expect(bits.next(highRegion - 64)).toBe(highRegion + 40);
  expect(bits.test(highRegion + 40)).toBe(true);
});

it('agrees with a Set for random ranges of whole and partial words', () => {
  const total = 200;
  const prng = new Prng(7);
  for (let round = 0; round < 300; round += 1) {
    const [bits, other] = [new RegionBitset(total), new RegionBitset(total)];
    const [model, otherModel] = [new Set<number>(), new Set<number>()];
    for (const [bitset, reference] of [[bits, model] as const, [other, otherModel] as const]) {
      for (let i = 0; i < 2; i += 1) {
        const [first, last] = pickRange(prng, total);
        bitset.setRange(first, last);
        for (let region = first; region <= last; region += 1) reference.add(region);
      }
    }
    expect(listSetBits(bits)).toEqual([...model].sort((a, b) => a - b));
    expect(bits.count).toBe(model.size);
    const [first, last] = pickRange(prng, total);
    const differs = Array.from({ length: last - first + 1 }, (_, i) => first + i).some(
      (region) => model.has(region) !== otherModel.has(region),
    );
    expect(bits.differsInRange(other, first, last)).toBe(differs);
    expect(bits.anyInRange(first, last)).toBe(
      [...model].some((region) => region >= first && region <= last),
    );
    bits.addAll(other);
    expect(bits.count).toBe(new Set([...model, ...otherModel]).size);
  }
});

it('finds the regions with writes in flight among many idle regions', () => {
  const pending = new PendingWrites(10_000);
  pending.increment(4095, 4096);
  pending.increment(4096, 4096);
  expect(pending.next(0)).toBe(4095);
  expect(pending.next(4096)).toBe(4096);
  expect(pending.next(4097)).toBe(-1);
  expect(pending.next(0, 4094)).toBe(-1);
  pending.decrement(4095, 4096);
  expect(pending.next(0)).toBe(4096);
  expect(pending.regionCount).toBe(1);
  pending.decrement(4096, 4096);
  expect(pending.next(0)).toBe(-1);
});
