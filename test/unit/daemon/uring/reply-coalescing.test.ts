// Tests ReplyCoalescer, which delays replies briefly so that several share one send. A client that
// is waiting for its only reply must receive it immediately. A "turn" is one event loop iteration.
import type { ReplyQueue } from '../../../../core/export/reply-queue.ts';
import {
  MAX_COALESCE_US,
  ReplyCoalescer,
} from '../../../../daemon/engine/uring/reply-coalescing.ts';

const LARGE_BYTES = 131072;

/** Returns a queue of `length` unsent replies, each with a payload of `payloadBytes`. */
function fakeQueue(length: number, payloadBytes = 4096): ReplyQueue {
  return { length, getPayloadBytes: () => payloadBytes } satisfies Partial<
    Record<keyof ReplyQueue, unknown>
  > as unknown as ReplyQueue;
}

it.each([
  // Columns: expected result, description, queued replies, size of the last batch, bytes per reply.
  [false, 'the only reply of a client with queue depth 1', 1, 1, 4096],
  [true, 'one reply after a larger batch', 1, 5, 4096],
  [true, 'a few replies', 7, 1, 4096],
  [false, 'a full batch', 8, 1, 4096],
  [false, 'large replies', 2, 1, LARGE_BYTES],
])('delays by one turn (%s) for %s', (shouldWait, _, length, lastBatch, payloadBytes) => {
  const coalescer = new ReplyCoalescer(() => 0);
  coalescer.onRepliesSent(lastBatch);
  coalescer.onRequests();
  expect(coalescer.shouldDelay(fakeQueue(length, payloadBytes), true, false)).toBe(shouldWait);
  // No new request has arrived by the next turn, so the replies are not delayed again.
  expect(coalescer.shouldDelay(fakeQueue(length, payloadBytes), true, false)).toBe(false);
});

it.each([
  [true, 31, 4096],
  [false, 32, 4096],
  [false, 8, LARGE_BYTES],
])(
  'waits for requests that are already buffered (%s) with %d replies of %d bytes',
  (shouldWait, count, bytes) => {
    expect(new ReplyCoalescer(() => 0).shouldDelay(fakeQueue(count, bytes), false, true)).toBe(
      shouldWait,
    );
  },
);

describe('a client that has had a queue depth of 12', () => {
  /**
   * Simulates a client that first has 12 requests answered at once, followed by `times` rounds in
   * which it sends `count` requests and then waits. Returns the delay of each round's replies in
   * microseconds. A turn takes 1 microsecond. `maySpin` says whether the thread may busy-wait for
   * more requests.
   */
  function measureWaits(count: number, maySpin: boolean, times = 1): number[] {
    let nowUs = 0;
    const coalescer = new ReplyCoalescer(() => nowUs);
    coalescer.shouldDelay(fakeQueue(12), maySpin, false);
    coalescer.onRepliesSent(12);
    return Array.from({ length: times }, () => {
      const startUs = nowUs;
      coalescer.onRequests();
      while (coalescer.shouldDelay(fakeQueue(count), maySpin, false) && nowUs - startUs < 1000)
        nowUs += 1;
      coalescer.onRepliesSent(count);
      return nowUs - startUs;
    });
  }
  const TURN_US = 1;
  const FULL_WAIT_US = MAX_COALESCE_US + 1;

  it.each([
    ['for the full time while most of its queue is missing', 2, true, FULL_WAIT_US],
    ['for one turn once half of its queue has arrived', 6, true, TURN_US],
    ['for one turn if the thread may not spin', 2, false, TURN_US],
  ])('has its replies delayed %s', (_, count, maySpin, us) => {
    expect(measureWaits(count, maySpin)).toEqual([us]);
  });

  it('stops getting the full delay once its queue has stayed short', () => {
    expect(measureWaits(5, true, 4)).toEqual([FULL_WAIT_US, FULL_WAIT_US, TURN_US, TURN_US]);
  });

  it('gets immediate replies from its second single request on', () => {
    expect(measureWaits(1, true, 3)).toEqual([FULL_WAIT_US, 0, 0]);
  });
});
