/*
 * Tests InlineWriteGate, which decides whether the thread that runs the io_uring event loop may
 * write to the page cache itself. When such writes start to block, the gate closes for a while, and
 * kernel worker threads do the writes instead. In the tests, a write that takes 10 ms counts as
 * blocking, and one that takes 250 microseconds does not.
 */

import { InlineWriteGate } from '../../../../daemon/uring/inline-write-gate.ts';

/**
 * Returns a gate on a manual clock, and a function that advances the clock by `us` microseconds.
 */
function createGate(): { readonly gate: InlineWriteGate; advanceUs(us: number): void } {
  let nowUs = 0;
  return {
    gate: new InlineWriteGate(() => nowUs),
    advanceUs: (us) => {
      nowUs += us;
    },
  };
}

it('stays open for any number of writes that do not block', () => {
  const { gate, advanceUs } = createGate();
  for (let batch = 0; batch < 100; batch += 1) {
    for (let i = 0; i < 32; i += 1) {
      expect(gate.mayWrite()).toBe(true);
      advanceUs(250);
    }
    gate.endBatch();
  }
});

it('closes for 50 ms after writes block twice within 100 ms', () => {
  const { gate, advanceUs } = createGate();
  for (const _ of [1, 2]) {
    expect(gate.mayWrite()).toBe(true);
    advanceUs(10_000);
    gate.endBatch();
  }
  expect(gate.mayWrite()).toBe(false);
  advanceUs(49_000);
  expect(gate.mayWrite()).toBe(false);
  advanceUs(2000);
  expect(gate.mayWrite()).toBe(true);
});

it('ignores isolated writes that block', () => {
  const { gate, advanceUs } = createGate();
  for (let i = 0; i < 5; i += 1) {
    expect(gate.mayWrite()).toBe(true);
    advanceUs(10_000);
    gate.endBatch();
    advanceUs(200_000);
  }
});
