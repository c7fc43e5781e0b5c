// `npm run test:long` runs the integration and guest tiers in full. CI runs a short form of them, so
// that it stays within its time limit. jest.config.js lists the files that only the long run includes.

/** Whether this is `npm run test:long`. */
export const IS_LONG_RUN = process.env['DMIOD_TEST_LONG'] === '1';

/**
 * Returns whether to run the case with this number: always in the long run, and otherwise for two
 * of every seven numbers. Enumerations derive their parameters from small divisors of the number.
 * Seven is not one of those divisors, so the sample still has every value of each parameter.
 */
export function isSampled(caseNumber: number): boolean {
  return IS_LONG_RUN || caseNumber % 7 < 2;
}
