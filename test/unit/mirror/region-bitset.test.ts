// Sets of regions: words at a time where that is faster, and beyond 2^31, where shifts go wrong.
import { Prng } from '../../../core/base/prng.ts';
import { PendingWrites } from '../../../core/mirror/bitmap/pending-writes.ts';
import { RegionBits } from '../../../core/mirror/bitmap/bitset.ts';

function membersOf(bits: RegionBits): number[] {
  const members: number[] = [];
  for (let at = bits.next(0); at >= 0; at = bits.next(at + 1)) members.push(at);
  return members;
}

function rangeOf(prng: Prng, total: number): readonly [number, number] {
  const ends = [prng.below(total), prng.below(total)].sort((a, b) => a - b);
  return [ends[0] ?? 0, ends[1] ?? 0];
}

it('finds, adds and takes out regions from 2^31 on', () => {
  const bits = new RegionBits(3 * 2 ** 30);
  const far = 2.5 * 2 ** 30;
  bits.setRange(far, far + 40);
  expect(bits.count).toBe(41);
  expect(bits.next(2 ** 31 - 100)).toBe(far);
  expect(bits.next(far + 41)).toBe(-1);
  bits.clearRange(far - 64, far + 39);
  expect(bits.next(far - 64)).toBe(far + 40);
  expect(bits.test(far + 40)).toBe(true);
});

it('ranges of whole and of broken words are what they are one by one', () => {
  const total = 200;
  const prng = new Prng(7);
  for (let round = 0; round < 300; round += 1) {
    const [bits, other] = [new RegionBits(total), new RegionBits(total)];
    const [model, otherModel] = [new Set<number>(), new Set<number>()];
    for (const [set, known] of [[bits, model] as const, [other, otherModel] as const]) {
      for (let i = 0; i < 2; i += 1) {
        const [first, last] = rangeOf(prng, total);
        set.setRange(first, last);
        for (let region = first; region <= last; region += 1) known.add(region);
      }
    }
    expect(membersOf(bits)).toEqual([...model].sort((a, b) => a - b));
    expect(bits.count).toBe(model.size);
    const [first, last] = rangeOf(prng, total);
    const differs = Array.from({ length: last - first + 1 }, (_, i) => first + i).some(
      (region) => model.has(region) !== otherModel.has(region),
    );
    expect(bits.differsIn(other, first, last)).toBe(differs);
    expect(bits.anyIn(first, last)).toBe([...model].some((one) => one >= first && one <= last));
    bits.addAll(other);
    expect(bits.count).toBe(new Set([...model, ...otherModel]).size);
  }
});

it('writes under way are found among many regions', () => {
  const pending = new PendingWrites(10_000);
  pending.enter(4095, 4096);
  pending.enter(4096, 4096);
  expect([pending.next(0), pending.next(4096), pending.next(4097)]).toEqual([4095, 4096, -1]);
  expect(pending.next(0, 4094)).toBe(-1);
  pending.leave(4095, 4096);
  expect([pending.next(0), pending.dirty]).toEqual([4096, 1]);
  pending.leave(4096, 4096);
  expect(pending.next(0)).toBe(-1);
});
