// Tests StallWatch, which disconnects clients that hold part of the arena (the payload memory that
// all clients share) without making progress. StallWatch drops at most one client per periodic
// check, and only while other clients are short of memory.
import { StallWatch } from '../../../daemon/engine/uring/stall-watch.ts';
import type { UringStream } from '../../../daemon/engine/uring/stream.ts';

/**
 * Runs `checks` periodic checks on two stalled clients, `a` and `b`, and returns the names of those
 * dropped. `countWaiters` receives the number of clients dropped so far, and returns the number of
 * clients waiting for memory. `sparedPerCheck` is the number of requests per check that had to use
 * a spare slot, which is a small buffer for use when the arena is full.
 */
function runStallChecks(
  checks: number,
  countWaiters: (dropped: number) => number,
  sparedPerCheck = 0,
): readonly string[] {
  const dropped: string[] = [];
  const streams = ['a', 'b'].map(
    (name) =>
      ({
        activity: 1,
        isPinningMemory: true,
        drop: () => dropped.push(name),
      }) satisfies Partial<UringStream>,
  );
  let fireTimer: () => void = () => undefined;
  const watch = new StallWatch(
    {
      arena: {
        get spareAllocations() {
          return sparedPerCheck;
        },
        set spareAllocations(_: number) {
          // StallWatch resets this counter. Ignore that, so that every check sees `sparedPerCheck`.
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

it('drops one client per check once the stall timeout has passed', () => {
  const stallChecks = 5;
  expect(runStallChecks(stallChecks - 1, () => 1)).toEqual([]);
  expect(runStallChecks(stallChecks, () => 1)).toEqual(['a']);
});

it('drops no further client once no client is waiting', () => {
  expect(runStallChecks(20, (dropped) => (dropped === 0 ? 1 : 0))).toEqual(['a']);
});

it('counts requests that had to use spare slots as waiting', () => {
  expect(runStallChecks(5, () => 0, 1)).toEqual(['a']);
  expect(runStallChecks(20, () => 0)).toEqual([]);
});
