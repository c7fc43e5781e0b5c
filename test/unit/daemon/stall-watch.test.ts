// Who holds memory that others wait for, and stands still, is dropped: one after the other, as long as somebody waits.
import { StallWatch } from '../../../daemon/uring/stall-watch.ts';
import type { UringStream } from '../../../daemon/uring/stream.ts';

/** Of two clients that stand still, who has been dropped after so many looks. */
function runStallChecks(
  checks: number,
  countWaiters: (dropped: number) => number,
  sparedPerCheck = 0,
): readonly string[] {
  const dropped: string[] = [];
  const streams = ['a', 'b'].map((name) => ({
    activity: 1,
    isPinningMemory: true,
    drop: () => dropped.push(name),
  }));
  let fireTimer: () => void = () => undefined;
  const watch = new StallWatch(
    {
      arena: {
        get spareAllocations() {
          return sparedPerCheck;
        },
        set spareAllocations(_: number) {
          // As many again by the next look.
        },
        get waiters() {
          return countWaiters(dropped.length);
        },
      },
      clock: {
        nowMs: () => 0,
        after: (_, callback) => {
          fireTimer = callback;
          return { cancel: () => undefined };
        },
      },
      streams: new Set(streams as unknown as UringStream[]),
    },
    4000,
  );
  watch.armIfNeeded();
  for (let i = 0; i < checks; i += 1) fireTimer();
  return dropped;
}

it('one client a look is dropped', () => {
  const stallChecks = 5;
  expect(runStallChecks(stallChecks - 1, () => 1)).toEqual([]);
  expect(runStallChecks(stallChecks, () => 1)).toEqual(['a']);
});

it('nobody is dropped when that was enough', () => {
  expect(runStallChecks(20, (dropped) => (dropped === 0 ? 1 : 0))).toEqual(['a']);
});

it('who has to make do with spare slots counts as one who waits', () => {
  expect(runStallChecks(5, () => 0, 1)).toEqual(['a']);
  expect(runStallChecks(20, () => 0)).toEqual([]);
});
