/* Tests RateLimitedLog, which keeps repeated messages from flooding the log, on a manual clock. */

import type { LogFields } from '../../../core/base/ports.ts';
import { RateLimitedLog } from '../../../daemon/host/log/rate-limit.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';

it('logs the first five messages of a burst, and then one summary with a count per interval', () => {
  const clock = new ManualClock();
  const lines: string[] = [];
  /**
   * Appends "PEER COUNT MESSAGE" to `lines`, without the part of the message after a semicolon.
   * Only a summary has a count.
   */
  const write = ({ peer, count }: LogFields, message: string): void => {
    lines.push(`${String(peer)} ${String(count)} ${message.replace(/;.*/, '')}`);
  };
  const log = new RateLimitedLog(
    { info: write, warn: write, error: write },
    (ms, fire) => void clock.after(ms, fire),
  );
  for (let i = 1; i <= 100; i += 1) log.warn({ peer: i }, 'refused');
  expect(lines.splice(0)).toEqual([1, 2, 3, 4, 5].map((peer) => `${peer} undefined refused`));
  clock.advance(10_000);
  expect(lines.splice(0)).toEqual(['100 95 refused']);
  // While the burst continues, only the summary is logged.
  for (let i = 1; i <= 7; i += 1) log.info({ peer: i }, 'refused');
  clock.advance(10_000);
  expect(lines.splice(0)).toEqual(['7 7 refused']);
  // A quiet interval ends the burst.
  clock.advance(10_000);
  log.warn({ peer: 1 }, 'refused');
  expect(lines).toEqual(['1 undefined refused']);
});
