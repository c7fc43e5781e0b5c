// Replies that leave together cost less; a client that waits for its one reply has it at once.
import type { ReplyQueue } from '../../../../core/export/reply-queue.ts';
import { MAX_COALESCE_US, ReplyCoalescer } from '../../../../daemon/uring/reply-coalescing.ts';

const LARGE_BYTES = 131072;

function fakeQueue(length: number, payloadBytes = 4096): ReplyQueue {
  return { length, getPayloadBytes: () => payloadBytes } as unknown as ReplyQueue;
}

it.each([
  // Replies that are there, and how many left the last time.
  [false, 'the one of a client that waits for it', 1, 1, 4096],
  [true, 'one, where there were several before', 1, 5, 4096],
  [true, 'a few', 7, 1, 4096],
  [false, 'as many as are enough', 8, 1, 4096],
  [false, 'long ones', 2, 1, LARGE_BYTES],
])('waits a turn for more: %s, with %s', (shouldWait, _, length, lastBatch, payloadBytes) => {
  const delay = new ReplyCoalescer(() => 0);
  delay.onRepliesSent(lastBatch);
  delay.onRequests();
  expect(delay.shouldDelay(fakeQueue(length, payloadBytes), true, false)).toBe(shouldWait);
  // Never a second one for nothing.
  expect(delay.shouldDelay(fakeQueue(length, payloadBytes), true, false)).toBe(false);
});

it.each([
  [true, 31, 4096],
  [false, 32, 4096],
  [false, 8, LARGE_BYTES],
])(
  'waits for the turn of further requests: %s, with %d of %d bytes',
  (shouldWait, count, bytes) => {
    expect(new ReplyCoalescer(() => 0).shouldDelay(fakeQueue(count, bytes), false, true)).toBe(
      shouldWait,
    );
  },
);

describe('a client that has shown a queue of 12', () => {
  /** It sends `count` requests and falls silent, `times` times. The microseconds that their replies waited. */
  function measureWaits(count: number, maySpin: boolean, times = 1): number[] {
    let nowUs = 0;
    const delay = new ReplyCoalescer(() => nowUs);
    delay.shouldDelay(fakeQueue(12), maySpin, false);
    delay.onRepliesSent(12);
    return Array.from({ length: times }, () => {
      const startUs = nowUs;
      delay.onRequests();
      while (delay.shouldDelay(fakeQueue(count), maySpin, false) && nowUs - startUs < 1000)
        nowUs += 1;
      delay.onRepliesSent(count);
      return nowUs - startUs;
    });
  }
  const TURN_US = 1;
  const FULL_WAIT_US = MAX_COALESCE_US + 1;

  it.each([
    ['a moment while it has most of them', 2, true, FULL_WAIT_US],
    ['a turn when half of them are here', 6, true, TURN_US],
    ['a turn when it needs our CPU', 2, false, TURN_US],
  ])('is waited for %s', (_, count, maySpin, us) => {
    expect(measureWaits(count, maySpin)).toEqual([us]);
  });

  it('is no longer waited for when its queue has become short', () => {
    expect(measureWaits(5, true, 4)).toEqual([FULL_WAIT_US, FULL_WAIT_US, TURN_US, TURN_US]);
  });

  it('has its reply at once from its second single request on', () => {
    expect(measureWaits(1, true, 3)).toEqual([FULL_WAIT_US, 0, 0]);
  });
});
