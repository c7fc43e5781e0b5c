// Random requests against a plain model: bits, errnos, bytes on every device, memory after reads and
// the number of calls must all agree. DMIO_SEED=n DMIO_CASES=1 runs one batch again.
import { runBatch } from '../../support/dm-io/batch.ts';
import { DM_IO_MUTANTS } from '../../support/dm-io/mutants.ts';
import { restorePatches } from '../../sim/mutants/inject.ts';

const CASES = Number(process.env['DMIO_CASES'] ?? 10_000);
const SEED = Number(process.env['DMIO_SEED'] ?? Date.now() % 1_000_000_000);
const MUTANT_BATCHES = 2000;

describe('random requests', () => {
  it(`agree with the model, ${CASES} cases from DMIO_SEED=${SEED}`, () => {
    let cases = 0;
    for (let batch = 0; cases < CASES; batch += 1) {
      try {
        cases += runBatch(SEED + batch);
      } catch (error) {
        throw new Error(`DMIO_SEED=${SEED + batch} DMIO_CASES=1 shows it again`, {
          cause: error,
        });
      }
    }
    expect(cases).toBeGreaterThanOrEqual(CASES);
  });
});

describe('the model', () => {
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
