// CI's share of the fuzzer, and the fuzzer itself: it gets everywhere, and it finds what is planted.
import { FUZZ_TARGETS, runFuzzSeed, type FuzzTarget } from './targets.ts';
import { FuzzStats } from './finding.ts';
import { findKillingSeed, FUZZ_MUTANTS } from './mutants.ts';
import { INVALID_REPLIES } from './reply-generator.ts';

/** Seeds of each end. A seed that has ever failed is one of them. */
const SEED_COUNT = 80;

/** Places that a share must reach, or it proves nothing. */
const REQUIRED_COVERAGE: Readonly<Record<FuzzTarget, readonly string[]>> = {
  server: [
    'ABORT',
    'TLS',
    'contexts',
    'refused in the handshake',
    'invalid request magic',
    'transmission, simple',
    'transmission, structured',
    'transmission, extended',
    'chunk OFFSET_DATA',
    'chunk OFFSET_HOLE',
    'chunk BLOCK_STATUS',
    'chunk BLOCK_STATUS_EXT',
    'chunk ERROR',
    'chunk ERROR_OFFSET',
    ...['OK', 'EPERM', 'EIO', 'EINVAL', 'ENOSPC', 'ENOTSUP', 'ESHUTDOWN'].map((e) => `reply ${e}`),
  ],
  client: [
    'transmission, simple',
    'transmission, structured',
    'closed',
    'refused',
    ...Object.keys(INVALID_REPLIES).map((name) => `lie: ${name}`),
    ...['READ', 'WRITE', 'FLUSH', 'DISCARD', 'WRITE_ZEROES'].flatMap((op) => [
      `${op} well`,
      `${op} failed`,
    ]),
  ],
};

/** Plays seeds until nothing of `wanted` is missing; returns what is. */
function findMissingCoverage(
  target: FuzzTarget,
  required: readonly string[],
  stats: FuzzStats,
): readonly string[] {
  for (let seed = SEED_COUNT + 1; seed <= 10 * SEED_COUNT; seed += 1) {
    if (required.every((label) => stats.coverage.has(label))) break;
    runFuzzSeed(target, seed, stats);
  }
  return required.filter((label) => !stats.coverage.has(label));
}

describe.each(FUZZ_TARGETS)('the %s', (target) => {
  const stats = new FuzzStats();

  it('survives any bytes', () => {
    for (let seed = 1; seed <= SEED_COUNT; seed += 1) {
      const failure = runFuzzSeed(target, seed, stats);
      if (failure !== null) throw new Error(`${target} seed ${seed}`, { cause: failure });
    }
    expect(stats.bytes).toBeGreaterThan(100_000);
  });

  it('was led everywhere', () => {
    expect(findMissingCoverage(target, REQUIRED_COVERAGE[target], stats)).toEqual([]);
  });

  it.each(FUZZ_MUTANTS.filter((mutant) => mutant.target === target))(
    'shows a planted bug: $bug',
    (mutant) => {
      expect(findKillingSeed(mutant, mutant.seed)?.message).toEqual(expect.any(String));
    },
  );
});
