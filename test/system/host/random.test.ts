// Runs one host after another with consecutive seeds, for DMIOD_TEST_MINUTES (default 20). With
// DMIOD_TEST_EVENTS, a single host runs those rounds instead. See ../vm/README.md.
import { SEED } from '../../support/long-run.ts';
import { runHost } from './run.ts';

const DURATION_MS = Number(process.env['DMIOD_TEST_MINUTES'] ?? 20) * 60_000;
const ROUNDS = process.env['DMIOD_TEST_EVENTS']?.split(',');
/** The last host starts before the time is up, and runs to its end. */
const LAST_HOST_MS = 2_700_000;

it(
  'keeps every record, reports the truth and recovers after random events',
  async () => {
    const endMs = performance.now() + DURATION_MS;
    let seed = SEED;
    do {
      await expect(runHost(seed, ROUNDS)).resolves.toBeUndefined();
      seed += 1;
    } while (ROUNDS === undefined && performance.now() < endMs);
  },
  DURATION_MS + LAST_HOST_MS,
);
