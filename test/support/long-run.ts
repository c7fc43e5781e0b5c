// CI runs the short form of each test with a fixed seed, so that a failure points to the change
// under test. `npm run soak` runs the long form with a fresh seed. The soak's suite `long` consists
// of the test files that import this module, directly or indirectly.

/** Whether tests run in their long form. */
export const IS_LONG_RUN = process.env['DMIOD_TEST_LONG'] === '1';

/** The seed of randomized tests. */
export const SEED = Number(process.env['DMIOD_TEST_SEED'] ?? 1);
