// Sets of regions: words at a time where that is faster, and beyond 2^31, where shifts go wrong.
import { Prng } from '../../../core/base/prng.ts';
import { PendingWrites } from '../../../core/mirror/bitmap/pending-writes.ts';
import { RegionBitset } from '../../../core/mirror/bitmap/bitset.ts';

function listSetBits(bits: RegionBitset): number[] {
  const regions: number[] = [];
  for (let region = bits.next(0); region >= 0; region = bits.next(region + 1)) regions.push(region);
  return regions;
}

function pickRange(prng: Prng, total: number): readonly [number, number] {
  const bounds = [prng.below(total), prng.below(total)].sort((a, b) => a - b);
  return [bounds[0] ?? 0, bounds[1] ?? 0];
}

it('finds, adds and takes out regions from 2^31 on', () => {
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

it('ranges of whole and of broken words are what they are one by one', () => {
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

it('writes under way are found among many regions', () => {
  const pending = new PendingWrites(10_000);
  pending.increment(4095, 4096);
  pending.increment(4096, 4096);
  expect([pending.next(0), pending.next(4096), pending.next(4097)]).toEqual([4095, 4096, -1]);
  expect(pending.next(0, 4094)).toBe(-1);
  pending.decrement(4095, 4096);
  expect([pending.next(0), pending.regionCount]).toEqual([4096, 1]);
  pending.decrement(4096, 4096);
  expect(pending.next(0)).toBe(-1);
});
