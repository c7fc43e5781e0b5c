/*
 * Tests the small utilities in core/base: errno names, the 64-bit error mask, the object pool, the
 * ring buffer, the random number generator and the size helpers. The tests of the error mask and
 * the ring buffer compare random operations with a simple model, and show their seed in the title.
 */

import { ERRNO, errnoName } from '../../../../core/base/errno.ts';
import { ErrorBits } from '../../../../core/base/error-bits.ts';
import { Pool } from '../../../../core/base/pool.ts';
import { Prng } from '../../../support/util/prng.ts';
import { Ring } from '../../../../core/base/ring.ts';
import {
  sectorsToBytes,
  formatBytes,
  isPowerOfTwo,
  MAX_SECTORS,
  parseSize,
  sectorsCeil,
  sectorsFloor,
} from '../../../../core/base/units.ts';
import { SEED } from '../../../support/long-run.ts';

describe('errno', () => {
  it('uses the Linux numbers and has a name for each', async () => {
    const { constants } = await import('node:os');
    for (const [name, number] of Object.entries(ERRNO)) {
      // Only dmiod's own errors have names that are not those of Linux, and none may be a number that Linux uses.
      const isOwn = !/^(OK|E[A-Z]+)$/.test(name);
      expect({ name, isOwn }).toEqual({ name, isOwn: number > 4095 });
      expect(errnoName(number)).toMatch(isOwn ? /^E[A-Z]+$/ : name);
      const linux = (constants.errno as Record<string, number>)[name];
      if (linux !== undefined) expect({ name, number }).toEqual({ name, number: linux });
    }
    expect(errnoName(4095)).toBe('errno 4095');
  });
});

describe(`ErrorBits (seed ${SEED})`, () => {
  it('behaves like a 64-bit mask in a bigint', () => {
    const prng = new Prng(SEED);
    for (let round = 0; round < 200; round += 1) {
      const bits = new ErrorBits();
      let model = 0n;
      for (let i = prng.below(20); i > 0; i -= 1) {
        const index = prng.below(64);
        bits.set(index);
        model |= 1n << BigInt(index);
      }
      expect(bits.toBigInt()).toBe(model);
      expect(bits.isEmpty).toBe(model === 0n);
      expect(bits.count()).toBe(model.toString(2).replaceAll('0', '').length);
      for (let i = 0; i < 64; i += 1) expect(bits.test(i)).toBe(((model >> BigInt(i)) & 1n) === 1n);
      const copy = new ErrorBits();
      copy.copyFrom(bits);
      bits.clear();
      expect(copy.toBigInt()).toEqual(model);
      expect(bits.toBigInt()).toBe(0n);
    }
  });

  it.each([-1, 64, 1000])('rejects bit %i', (index) => {
    expect(() => new ErrorBits().set(index)).toThrow('error bit outside 0..63');
    expect(() => new ErrorBits().test(index)).toThrow('error bit outside 0..63');
  });
});

describe('Pool', () => {
  it('preallocates its reserve and grows on demand up to its limit', () => {
    let createdCount = 0;
    const pool = new Pool(2, 4, () => ({ id: (createdCount += 1) }));
    expect(createdCount).toBe(2);
    const items = [pool.get(), pool.get(), pool.get(), pool.get()];
    expect(createdCount).toBe(4);
    expect(pool.inUse).toBe(4);
    expect(pool.isEmpty).toBe(true);
    expect(pool.get()).toBeUndefined();
    expect(new Set(items).size).toBe(4);
    for (const item of items) if (item !== undefined) pool.put(item);
    expect(pool.inUse).toBe(0);
    expect(pool.isEmpty).toBe(false);
    expect(items).toContain(pool.get());
    expect(createdCount).toBe(4);
  });
});

describe(`Ring (seed ${SEED})`, () => {
  it('behaves as a FIFO queue for initial capacities from 1 to 64', () => {
    for (const capacity of [1, 2, 8, 64]) {
      const prng = new Prng(SEED + capacity);
      const ring = new Ring<number>(capacity);
      const model: number[] = [];
      for (let step = 0; step < 3000; step += 1) {
        // Alternate long phases of mostly pushes and mostly shifts, so that the ring both grows and
        // wraps.
        if (prng.ratio(step % 600 < 300 ? 3 : 1, 4)) {
          ring.push(step);
          model.push(step);
        } else {
          expect(ring.shift()).toBe(model.shift());
        }
        expect(ring.length).toEqual(model.length);
        expect(ring.peek()).toEqual(model[0]);
      }
    }
  });
});

describe('Prng', () => {
  it('produces a fixed sequence for each seed', () => {
    const draw = (seed: number): number[] => {
      const prng = new Prng(seed);
      return [prng.u32(), prng.u32(), prng.u32()];
    };
    expect(draw(0)).toEqual(draw(0));
    expect(draw(1)).not.toEqual(draw(0));
    expect(draw(2 ** 32)).not.toEqual(draw(0));
    expect(draw(0)).toEqual([3809008728, 1133695204, 53579671]);
    expect(draw(4711)).toEqual([373818564, 3425125948, 3221030044]);
  });

  it('covers the requested range, stays within it, and rejects invalid arguments', () => {
    const prng = new Prng(7);
    const seen = new Set<number>();
    for (let i = 0; i < 2000; i += 1) seen.add(prng.between(3, 9));
    expect([...seen].sort()).toEqual([3, 4, 5, 6, 7, 8, 9]);
    for (let i = 0; i < 100; i += 1) expect(prng.below(1)).toBe(0);
    expect(prng.below(2 ** 32)).toBeLessThan(2 ** 32);
    expect(() => prng.below(0)).toThrow('prng bound outside 1..2^32');
    expect(() => prng.pick([])).toThrow('prng: cannot pick from an empty list');
    expect(() => new Prng(-1)).toThrow('not a safe integer');
  });
});

describe('units', () => {
  it.each([
    ['4096', 4096],
    ['64KiB', 65536],
    ['64K', 65536],
    ['64k', 65536],
    ['1GiB', 2 ** 30],
    ['1 G', 2 ** 30],
    [' 1g ', 2 ** 30],
    ['8s', 4096],
    ['0', 0],
    ['7P', 7 * 2 ** 50],
    ['1.25G', 1.25 * 2 ** 30],
    ['0.1M', 102_400],
    ['9007199254740991', 2 ** 53 - 1],
  ])('parses %j as %d bytes', (text, bytes) => {
    expect(parseSize(text)).toBe(bytes);
  });

  it.each([
    '',
    'K',
    '-1',
    '1.5',
    '.5G',
    '1KB',
    '1e3',
    '0x10',
    '1 2',
    '8P',
    '9007199254740992',
    '1GG',
  ])('rejects the size %j', (text) => {
    expect(parseSize(text)).toBeUndefined();
  });

  it('formats sizes in binary units', () => {
    const sizes = [0, 512, 1024, 1536, 1610612736, 2 ** 40 + 1, 20.25 * 2 ** 20, 2 ** 60];
    expect(sizes.map(formatBytes)).toEqual([
      '0 B',
      '512 B',
      '1 KiB',
      '1.50 KiB',
      '1.50 GiB',
      '1.00 TiB',
      '20.3 MiB',
      '1024 PiB',
    ]);
  });

  it('converts between sectors and bytes exactly, up to the maximum device size', () => {
    expect(sectorsToBytes(MAX_SECTORS)).toBeLessThanOrEqual(Number.MAX_SAFE_INTEGER);
    expect(sectorsFloor(sectorsToBytes(MAX_SECTORS))).toBe(MAX_SECTORS);
    expect(sectorsFloor(1023)).toBe(1);
    expect(sectorsCeil(1)).toBe(1);
    expect(sectorsCeil(512)).toBe(1);
    expect(sectorsCeil(0)).toBe(0);
  });

  it('recognizes powers of two', () => {
    expect([1, 2, 512, 2 ** 40, 2 ** 52].every(isPowerOfTwo)).toBe(true);
    const nonPowers = [0, -2, 3, 1.5, 2 ** 40 + 1, 2 ** 52 - 1, 2 ** 53 - 1, NaN, Infinity];
    expect(nonPowers.filter(isPowerOfTwo)).toEqual([]);
  });
});
