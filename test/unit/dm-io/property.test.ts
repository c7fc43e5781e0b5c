// Runs batches of random requests through dm-io, which reads one range of sectors or writes the
// same data to several, and compares the results with a simple model. The error bits (one per
// range), the errnos, the contents of every device, the buffers after reads and the number of
// callbacks must all agree. Bugs that are injected into the dm-io client (mutants) then show that
// the comparison detects faults.
//
// `runBatch` runs the batch for one seed, returns its number of cases, and throws on a difference.
import { runBatch } from '../../support/dm-io/batch.ts';
import { DM_IO_MUTANTS } from '../../support/dm-io/mutants.ts';
import { restorePatches } from '../../sim/mutants/inject.ts';
import { IS_LONG_RUN, SEED } from '../../support/long-run.ts';

const CASES = IS_LONG_RUN ? 100_000 : 10_000;
/** The number of batches within which the model must detect each injected bug. */
const MUTANT_BATCHES = 2000;

describe('random requests', () => {
  it(`agree with the model, ${CASES} cases from seed ${SEED}`, () => {
    let cases = 0;
    for (let batch = 0; cases < CASES; batch += 1) {
      try {
        cases += runBatch(SEED + batch);
      } catch (error) {
        throw new Error(`reproduce with DMIOD_TEST_SEED=${SEED + batch}`, { cause: error });
      }
    }
    expect(cases).toBeGreaterThanOrEqual(CASES);
  });
});

describe('the comparison with the model', () => {
  afterEach(restorePatches);

  it.each(Object.entries(DM_IO_MUTANTS))(
    'catches a client that %s',
    (_name, { inject, expectedError }) => {
      inject();
      const failures: string[] = [];
      for (let seed = 1; seed <= MUTANT_BATCHES; seed += 1) {
        try {
          runBatch(seed);
        } catch (error) {
          failures.push((error as Error).message);
          if (expectedError.test(failures.at(-1) ?? '')) break;
        }
      }
      expect(failures.at(-1) ?? 'nothing').toMatch(expectedError);
    },
  );
});
