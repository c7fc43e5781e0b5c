import { InlineWriteGate } from '../../../../daemon/uring/inline-write-gate.ts';

/** A clock in the test's hands. */
function createGate(): { readonly gate: InlineWriteGate; advanceUs(us: number): void } {
  let nowUs = 0;
  return {
    gate: new InlineWriteGate(() => nowUs),
    advanceUs: (us) => {
      nowUs += us;
    },
  };
}

it('writes that only work are never put off, however many they are', () => {
  const { gate, advanceUs } = createGate();
  for (let batch = 0; batch < 100; batch += 1) {
    for (let i = 0; i < 32; i += 1) {
      expect(gate.mayWrite()).toBe(true);
      advanceUs(250);
    }
    gate.endBatch();
  }
});

it('writes that wait twice within a tenth of a second are put off for a while', () => {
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

it('one wait is chance', () => {
  const { gate, advanceUs } = createGate();
  for (let i = 0; i < 5; i += 1) {
    expect(gate.mayWrite()).toBe(true);
    advanceUs(10_000);
    gate.endBatch();
    advanceUs(200_000);
  }
});
