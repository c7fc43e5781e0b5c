/*
 * Tests the arithmetic that places the data, bitmaps and superblocks on a leg,
 * and the check for UUIDs. The metadata has dmiod's own format (core/mirror/format.md): the data
 * comes first, and the leg ends with the bitmaps and two copies of the superblock, `a` and `b`.
 *
 * A region is the range of data that one bitmap entry covers. The bitmap area holds the
 * write-intent state of each region (`stateSectors`), and one out-of-sync bitmap
 * (`outOfSyncSectors`) for each of 64 possible legs. Positions and sizes are in 512-byte sectors.
 */

import { isUuid } from '../../../core/mirror/format/bytes.ts';
import {
  chooseRegionSectors,
  locateOutOfSyncBitmap,
  locateBitmap,
  computeBitmapLayout,
  computeDataSectors,
  computeMinLegSectors,
  locateSuperblocks,
} from '../../../core/mirror/format/layout.ts';

const GIB_SECTORS = 2 ** 21;
const TIB_SECTORS = 2 ** 31;

describe('the layout of a leg', () => {
  it('places both superblocks relative to the end of the leg, aligned to 4 KiB', () => {
    expect(locateSuperblocks(2000)).toEqual({ a: 1984, b: 1968 });
    expect(locateSuperblocks(2007)).toEqual({ a: 1984, b: 1968 });
  });

  it('divides the bitmap area as format.md specifies', () => {
    expect(computeBitmapLayout(32)).toEqual({
      regions: 32,
      stateSectors: 1,
      outOfSyncSectors: 1,
      totalSectors: 72,
    });
    const big = computeBitmapLayout(2 ** 20);
    expect(big).toMatchObject({ stateSectors: 2115, outOfSyncSectors: 265, totalSectors: 19080 });
    expect(locateOutOfSyncBitmap(big, 63) + big.outOfSyncSectors).toBeLessThanOrEqual(
      big.totalSectors,
    );
  });

  it('uses 512 KiB regions, or larger ones if there would be more than 2^20 regions', () => {
    expect(chooseRegionSectors(GIB_SECTORS)).toBe(1024);
    expect(chooseRegionSectors(512 * GIB_SECTORS)).toBe(1024);
    expect(chooseRegionSectors(512 * GIB_SECTORS + 1)).toBe(2048);
    expect(chooseRegionSectors(16 * TIB_SECTORS)).toBe(32768);
  });

  it('provides at least the requested capacity, and never overlaps data and metadata', () => {
    for (const regionSectors of [2, 8, 1024, 32768]) {
      for (const dataSectors of [
        8,
        4096,
        4104,
        32 * 2048,
        GIB_SECTORS,
        GIB_SECTORS + 8,
        16 * TIB_SECTORS,
      ]) {
        if (dataSectors / regionSectors > 2 ** 26) continue;
        const legSectors = computeMinLegSectors(dataSectors, regionSectors);
        expect(computeDataSectors(legSectors, regionSectors)).toBeGreaterThanOrEqual(dataSectors);
        for (const deviceSectors of [legSectors, legSectors + 1, legSectors + 1000]) {
          const capacity = computeDataSectors(deviceSectors, regionSectors);
          expect(capacity % 8).toBe(0);
          const regions = Math.ceil(capacity / regionSectors);
          expect(locateBitmap(deviceSectors, regions)).toBeGreaterThanOrEqual(capacity);
        }
      }
    }
  });
});

it.each([
  ['00000000-0000-4000-8000-00000000000a', true],
  ['00000000-0000-4000-8000-00000000000A', false],
  ['00000000-0000-4000-8000-00000000000', false],
  ['0000000000004000800000000000000a', false],
  ['', false],
])('isUuid(%j) returns %s', (text, expected) => {
  expect(isUuid(text)).toBe(expected);
});
