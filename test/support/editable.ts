import type { ReadonlyRegionBitset, RegionBitset } from '../../core/mirror/bitset.ts';

/** Lets a test or a mutant change a bitmap that only `RegionStates` may change in the product. */
export function editable(bits: ReadonlyRegionBitset | undefined): RegionBitset {
  if (bits === undefined) throw new Error('there is no such leg');
  return bits as RegionBitset;
}
