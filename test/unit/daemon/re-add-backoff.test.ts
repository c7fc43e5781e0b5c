import { MAX_RE_ADD_ATTEMPTS, ReAddBackoff } from '../../../daemon/devices/membership/backoff.ts';

const FAILED = { leg: 'a', state: 'failed', outOfSyncBytes: 1 } as const;

it('doubles the delay for a leg that keeps failing, and then gives up', () => {
  const backoff = new ReAddBackoff(1);
  const attemptsMs: number[] = [];
  for (let nowMs = 0; nowMs < 2000; nowMs += 1) {
    backoff.observe(FAILED, nowMs);
    if (!backoff.isDue(FAILED, nowMs)) continue;
    attemptsMs.push(nowMs);
    backoff.recordAttempt('a', nowMs, null);
    backoff.observe({ leg: 'a', state: 'in-sync', outOfSyncBytes: 0 }, nowMs);
  }
  expect(attemptsMs.slice(0, 4)).toEqual([1, 3, 7, 15]);
  expect(attemptsMs).toHaveLength(MAX_RE_ADD_ATTEMPTS);
});

it('tries a leg at once if client I/O waits for it', () => {
  const backoff = new ReAddBackoff(1000);
  backoff.observe(FAILED, 0, true);
  expect(backoff.isDue(FAILED, 0)).toBe(true);
});

it.each([
  ['gets further each time', (attempt: number) => 900 - attempt, 100],
  ['always fails at the same place', () => 500, 1 + MAX_RE_ADD_ATTEMPTS],
  ['copies nothing', () => 1000, MAX_RE_ADD_ATTEMPTS],
])(
  'limits only the attempts without progress for a full resync that %s',
  (_, getBytesLeft, expected) => {
    const backoff = new ReAddBackoff(1);
    let attempts = 0;
    backoff.observe(FAILED, 0);
    for (let nowMs = 0; nowMs < 2000 && attempts < 100; nowMs += 1) {
      if (!backoff.isDue(FAILED, nowMs)) continue;
      attempts += 1;
      backoff.recordResyncStart('a', 1000);
      backoff.recordAttempt('a', nowMs, null);
      backoff.observe({ ...FAILED, outOfSyncBytes: getBytesLeft(attempts) }, nowMs);
      // Clients write while the leg is away.
      backoff.observe({ ...FAILED, outOfSyncBytes: 1000 }, nowMs);
    }
    expect(attempts).toBe(expected);
  },
);
