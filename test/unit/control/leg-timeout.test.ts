import { resolveLegTimeoutMs } from '../../../core/control/leg-timeout.ts';

const REMOTE_URI = 'nbd://far/a';

// The word of the leg, its URI, the word of all legs, what is usual.
it.each([
  [[], '/a', undefined],
  [[], 'dm:low', 90_000],
  [[], REMOTE_URI, 10_000],
  [['120'], REMOTE_URI, 120_000],
  [['120'], `${REMOTE_URI}?connections=1&timeout=5`, 5000],
  [['120', `${REMOTE_URI}?timeout=5=7`], `${REMOTE_URI}?timeout=5`, 7000],
  [['120'], '/a?timeout=5', 120_000],
])('with --leg-timeout %j the leg %s has %s ms', (args, leg, ms) => {
  expect(resolveLegTimeoutMs(args, leg)).toBe(ms);
});
