// CI runs the short form of each test with a fixed seed, so that a failure points to the change
// under test. `npm run soak` runs the long form with a fresh seed. The soak's suite `long` consists
// of the test files that import this module, directly or indirectly.

/** Whether tests run in their long form. */
export const IS_LONG_RUN = process.env['DMIOD_TEST_LONG'] === '1';

/** The seed of randomized tests. */
export const SEED = Number(process.env['DMIOD_TEST_SEED'] ?? 1);

/**
 * Returns whether to run the case with this number: always in the long run, and otherwise for two
 * of every seven numbers. Enumerations derive their parameters from small divisors of the number.
 * Seven is not one of those divisors, so the sample still has every value of each parameter.
 */
export function isSampled(caseNumber: number): boolean {
  return IS_LONG_RUN || caseNumber % 7 < 2;
}
