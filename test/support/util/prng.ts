/*
 * The source of randomness for tests and the simulator, which must be able to reproduce a run from
 * its seed.
 */

import { assert } from '../../../core/base/assert.ts';

/**
 * A seeded xoshiro128** generator. It is implemented here, instead of coming from a library, so
 * that a seed always produces the same sequence. Probabilities are given as integer ratios.
 */
export class Prng {
  private a: number;
  private b: number;
  private c: number;
  private d: number;

  /**
   * Creates a generator from a nonnegative safe integer. The bits above bit 31 also affect the
   * sequence.
   */
  constructor(seed: number) {
    assert(Number.isSafeInteger(seed) && seed >= 0, 'prng seed is not a safe integer >= 0');
    // Expand the seed into the 128-bit state with splitmix32. The state must not be all zeros, so
    // `d` is forced to be odd.
    let state = (seed ^ Math.floor(seed / 2 ** 32)) >>> 0;
    const next = (): number => {
      state = (state + 0x9e3779b9) >>> 0;
      let z = state;
      z = Math.imul(z ^ (z >>> 16), 0x85ebca6b);
      z = Math.imul(z ^ (z >>> 13), 0xc2b2ae35);
      return (z ^ (z >>> 16)) >>> 0;
    };
    this.a = next();
    this.b = next();
    this.c = next();
    this.d = next() | 1;
  }

  /** Returns an integer from 0 to 2^32 - 1. */
  u32(): number {
    const rotated = Math.imul(this.b, 5);
    const result = Math.imul((rotated << 7) | (rotated >>> 25), 9) >>> 0;
    const t = this.b << 9;
    this.c ^= this.a;
    this.d ^= this.b;
    this.b ^= this.c;
    this.a ^= this.d;
    this.c ^= t;
    this.d = (this.d << 11) | (this.d >>> 21);
    return result;
  }

  /** Returns an integer from 0 to `bound` - 1. `bound` must be from 1 to 2^32. */
  below(bound: number): number {
    assert(Number.isInteger(bound) && bound >= 1 && bound <= 2 ** 32, 'prng bound outside 1..2^32');
    return Math.floor((this.u32() * bound) / 2 ** 32);
  }

  /** Returns an integer from `low` to `high`, inclusive. */
  between(low: number, high: number): number {
    return low + this.below(high - low + 1);
  }

  /** Returns true with probability n/d. */
  ratio(n: number, d: number): boolean {
    return this.below(d) < n;
  }

  /** Returns a random element of a nonempty list. */
  pick<T>(items: readonly T[]): T {
    assert(items.length > 0, 'prng: cannot pick from an empty list');
    return items[this.below(items.length)] as T;
  }

  /** Reorders `items` in place with the Fisher-Yates algorithm. */
  shuffle(items: unknown[]): void {
    for (let i = items.length - 1; i > 0; i -= 1) {
      const j = this.below(i + 1);
      const swap = items[i];
      items[i] = items[j];
      items[j] = swap;
    }
  }
}
