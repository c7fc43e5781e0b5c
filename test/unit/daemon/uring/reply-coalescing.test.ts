// Replies that leave together cost less; a client that waits for its one reply has it at once.
import type { ReplyQueue } from '../../../../core/export/reply-queue.ts';
import { PATIENCE_US, ReplyDelay } from '../../../../daemon/uring/reply-coalescing.ts';

const LONG = 131072;

function replies(length: number, payloadBytes = 4096): ReplyQueue {
  return { length, payloadBytes: () => payloadBytes } as unknown as ReplyQueue;
}

it.each([
  // Replies that are there, and how many left the last time.
  [false, 'the one of a client that waits for it', 1, 1, 4096],
  [true, 'one, where there were several before', 1, 5, 4096],
  [true, 'a few', 7, 1, 4096],
  [false, 'as many as are enough', 8, 1, 4096],
  [false, 'long ones', 2, 1, LONG],
])('waits a turn for more: %s, with %s', (isWorthIt, _, length, last, payloadBytes) => {
  const delay = new ReplyDelay(() => 0);
  delay.repliesLeft(last);
  delay.requestsCame();
  expect(delay.isWorthIt(replies(length, payloadBytes), true, false)).toBe(isWorthIt);
  // Never a second one for nothing.
  expect(delay.isWorthIt(replies(length, payloadBytes), true, false)).toBe(false);
});

it.each([
  [true, 31, 4096],
  [false, 32, 4096],
  [false, 8, LONG],
])('waits for the turn of further requests: %s, with %d of %d bytes', (isWorthIt, count, bytes) => {
  expect(new ReplyDelay(() => 0).isWorthIt(replies(count, bytes), false, true)).toBe(isWorthIt);
});

describe('a client that has shown a queue of 12', () => {
  /** It sends `count` requests and falls silent, `times` times. The microseconds that their replies waited. */
  function waits(count: number, maySpin: boolean, times = 1): number[] {
    let nowUs = 0;
    const delay = new ReplyDelay(() => nowUs);
    delay.isWorthIt(replies(12), maySpin, false);
    delay.repliesLeft(12);
    return Array.from({ length: times }, () => {
      const began = nowUs;
      delay.requestsCame();
      while (delay.isWorthIt(replies(count), maySpin, false) && nowUs - began < 1000) nowUs += 1;
      delay.repliesLeft(count);
      return nowUs - began;
    });
  }
  const TURN = 1;
  const MOMENT = PATIENCE_US + 1;

  it.each([
    ['a moment while it has most of them', 2, true, MOMENT],
    ['a turn when half of them are here', 6, true, TURN],
    ['a turn when it needs our CPU', 2, false, TURN],
  ])('is waited for %s', (_, count, maySpin, us) => {
    expect(waits(count, maySpin)).toEqual([us]);
  });

  it('is no longer waited for when its queue has become short', () => {
    expect(waits(5, true, 4)).toEqual([MOMENT, MOMENT, TURN, TURN]);
  });

  it('has its reply at once from its second single request on', () => {
    expect(waits(1, true, 3)).toEqual([MOMENT, 0, 0]);
  });
});
