// Runs batches of random requests through dm-io, which reads one range of sectors or writes the
// same data to several, and compares the results with a simple model. The error bits (one per
// range), the errnos, the contents of every device, the buffers after reads and the number of
// callbacks must all agree. Bugs that are injected into the dm-io client (mutants) then show that
// the comparison detects faults.
//
// `runBatch` runs the batch for one seed, returns its number of cases, and throws on a difference.
// To repeat one batch, set DMIO_SEED to its seed and DMIO_CASES to 1.
import { runBatch } from '../../support/dm-io/batch.ts';
import { DM_IO_MUTANTS } from '../../support/dm-io/mutants.ts';
import { restorePatches } from '../../sim/mutants/inject.ts';

const CASES = Number(process.env['DMIO_CASES'] ?? 10_000);
const SEED = Number(process.env['DMIO_SEED'] ?? Date.now() % 1_000_000_000);
/** The number of batches within which the model must detect each injected bug. */
const MUTANT_BATCHES = 2000;

describe('random requests', () => {
  it(`agree with the model, ${CASES} cases from DMIO_SEED=${SEED}`, () => {
    let cases = 0;
    for (let batch = 0; cases < CASES; batch += 1) {
      try {
        cases += runBatch(SEED + batch);
      } catch (error) {
        throw new Error(`reproduce with DMIO_SEED=${SEED + batch} DMIO_CASES=1`, {
          cause: error,
        });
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
