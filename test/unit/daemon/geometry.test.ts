// Tests the limit on the number of regions of a mirror, and the default region size. A region is
// the part of a mirror that one bit of the write-intent bitmap covers.
import { checkRegionCount } from '../../../daemon/state/spec/geometry.ts';
import { chooseRegionSectors } from '../../../daemon/devices/create/spec.ts';

const TIB_SECTORS = 2 ** 31;

it('allows at most 2^26 regions', () => {
  expect(() => checkRegionCount({ sectors: 2 ** 27, regionSectors: 2 })).not.toThrow();
  expect(() => checkRegionCount({ sectors: 2 ** 27 + 1, regionSectors: 2 })).toThrow(
    'region size 1024: too small for a mirror of 68719477248 bytes (minimum 2048)',
  );
});

it('scales the default region size with the size of the mirror', () => {
  expect(chooseRegionSectors(undefined, 100)).toBe(64);
  expect(chooseRegionSectors(undefined, 32 * TIB_SECTORS)).toBe(1024);
  expect(chooseRegionSectors(undefined, 32 * TIB_SECTORS + 8)).toBe(2048);
});
