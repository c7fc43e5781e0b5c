/*
 * Tests two basics of the block layer: `stackLimits`, which derives the queue limits of a stacked
 * device from the devices below it, and `Loop`, which runs deferred completions in batches. The
 * loop calls `wake` on its driver to ask for a call to `run`. `run` returns the number of
 * completions that it ran, which is 0 if it is called from inside a completion.
 */

import { DEFAULT_LIMITS, stackLimits } from '../../../../core/block/limits.ts';
import { Loop } from '../../../../core/block/loop.ts';

describe('stackLimits', () => {
  it('combines the strictest limits of the underlying devices, but does not inherit maxSectors', () => {
    const a = { ...DEFAULT_LIMITS, logicalBlockSize: 4096, discardZeroes: false };
    const b = { ...DEFAULT_LIMITS, maxDiscardSectors: 0, readOnly: true, maxSectors: 8 };
    expect(stackLimits([])).toEqual(DEFAULT_LIMITS);
    expect(stackLimits([a, b])).toEqual({
      ...DEFAULT_LIMITS,
      logicalBlockSize: 4096,
      discardZeroes: false,
      maxDiscardSectors: 0,
      slowZeroes: false,
      flushMayReturnEnospc: false,
      readOnly: true,
    });
    expect(stackLimits([{ ...a, slowZeroes: true }, b]).slowZeroes).toBe(true);
  });
});

describe('Loop', () => {
  it('wakes its driver once per batch, and leaves completions deferred during a run for the next run', () => {
    let wakes = 0;
    const loop = new Loop({ wake: () => (wakes += 1), block: () => false });
    const order: string[] = [];
    const deferredAgain = { complete: () => order.push('again') };
    const first = {
      complete: () => {
        order.push('first');
        expect(loop.isRunning).toBe(true);
        expect(loop.run()).toBe(0);
        loop.defer(deferredAgain);
      },
    };
    loop.defer(first);
    loop.defer({ complete: () => order.push('second') });
    expect(wakes).toBe(1);
    expect(order).toEqual([]);
    expect(loop.run()).toBe(2);
    expect(wakes).toBe(2);
    expect(order).toEqual(['first', 'second']);
    expect(loop.run()).toBe(1);
    expect(loop.run()).toBe(0);
    expect(wakes).toBe(2);
    expect(order.at(-1)).toBe('again');
  });
});
