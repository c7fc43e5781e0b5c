// How many regions a mirror may have, whatever its log.
import { refuseManyRegions } from '../../../daemon/table/geometry.ts';
import { regionSectorsOf } from '../../../daemon/devices/create/spec.ts';

const TIB = 2 ** 31; // in sectors

function mirrorOf(sectors: number, regionSectors: number, log = 'core 1'): string {
  return `0 ${sectors} mirror ${log} ${regionSectors} 2 /a 0 /b 0`;
}

it.each(['core 1', 'native 1', 'disk 2 /log'])('%s: 2^26 regions and no more', (log) => {
  expect(() => refuseManyRegions(mirrorOf(2 ** 27, 2, log))).not.toThrow();
  expect(() => refuseManyRegions(mirrorOf(2 ** 27 + 1, 2, log))).toThrow(
    'region size 1024: too small for a mirror of 68719477248 bytes (minimum 2048)',
  );
});

it('the default region is as long as the length of the mirror asks for', () => {
  expect(regionSectorsOf(undefined, 100)).toBe(64);
  expect(regionSectorsOf(undefined, 32 * TIB)).toBe(1024);
  expect(regionSectorsOf(undefined, 32 * TIB + 8)).toBe(2048);
});
