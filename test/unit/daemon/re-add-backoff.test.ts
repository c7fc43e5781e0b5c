import { MAX_RE_ADD_ATTEMPTS, ReAddBackoff } from '../../../daemon/devices/membership/backoff.ts';

const FAILED = { leg: 'a', state: 'failed' } as const;

it('doubles the delay for a leg that keeps failing, and then gives up', () => {
  const backoff = new ReAddBackoff(1);
  const attemptsMs: number[] = [];
  for (let nowMs = 0; nowMs < 2000; nowMs += 1) {
    backoff.observe(FAILED, nowMs);
    if (!backoff.isDue(FAILED, nowMs)) continue;
    attemptsMs.push(nowMs);
    backoff.recordAttempt('a', nowMs, null);
    backoff.observe({ leg: 'a', state: 'in-sync' }, nowMs);
  }
  expect(attemptsMs.slice(0, 4)).toEqual([1, 3, 7, 15]);
  expect(attemptsMs).toHaveLength(MAX_RE_ADD_ATTEMPTS);
});

it('tries a leg at once if client I/O waits for it', () => {
  const backoff = new ReAddBackoff(1000);
  backoff.observe(FAILED, 0, true);
  expect(backoff.isDue(FAILED, 0)).toBe(true);
});
