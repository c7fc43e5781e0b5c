// A Jest reporter that ends the output with the line `N passed, N failed, N skipped`, preceded by
// the reasons for the skips. The text is written when the process exits, so that none of Jest's own
// messages can follow it. With DMIOD_TEST_NO_SKIPS=1, as in CI, a skipped test fails the run.

/** Separates the name of a skipped test from the reason; see environment.ts. */
export const SKIP_MARKER = ' # SKIP ';

/** The parts of Jest's AggregatedResult that the closing line uses. */
export interface RunResults {
  readonly numPassedTests: number;
  readonly numFailedTests: number;
  readonly numPendingTests: number;
  readonly numTodoTests: number;
  /**
   * Test files that failed as a whole: the file did not load, had no test, or threw in afterAll.
   */
  readonly numRuntimeErrorTestSuites: number;
  readonly testResults: readonly {
    readonly testResults: readonly { readonly status: string; readonly title: string }[];
  }[];
}

export interface RunSummary {
  /** The lines to print. The last one is the closing line. */
  readonly lines: readonly string[];
  readonly ok: boolean;
}

/**
 * Returns the summary and whether the run succeeded. A file that failed as a whole counts as one
 * failed test. A run in which no test passed is a failure.
 */
export function summarizeRun(results: RunResults, allowsSkips = true): RunSummary {
  const passed = results.numPassedTests;
  const failed = results.numFailedTests + results.numRuntimeErrorTestSuites;
  const skipped = results.numPendingTests + results.numTodoTests;
  const hasForbiddenSkips = skipped > 0 && !allowsSkips;
  return {
    lines: [
      ...listSkipReasons(results),
      ...(hasForbiddenSkips ? ['The run fails, because DMIOD_TEST_NO_SKIPS forbids skips.'] : []),
      `${passed} passed, ${failed} failed, ${skipped} skipped`,
    ],
    ok: failed === 0 && passed > 0 && !hasForbiddenSkips,
  };
}

/** Returns one line for each reason, with the number of tests that were skipped for it. */
function listSkipReasons({ testResults: files }: RunResults): string[] {
  const reasons = files
    .flatMap(({ testResults }) => testResults)
    .filter(({ status }) => status === 'pending' || status === 'todo')
    .map(({ title }) => title.split(SKIP_MARKER)[1] ?? 'disabled or not selected');
  return [...new Set(reasons)]
    .sort()
    .map((reason) => `Skipped ${reasons.filter((other) => other === reason).length}: ${reason}`);
}

/** The results before onRunComplete, so that an early exit is reported as a failed run. */
const EMPTY_RESULTS: RunResults = {
  numPassedTests: 0,
  numFailedTests: 0,
  numPendingTests: 0,
  numTodoTests: 0,
  numRuntimeErrorTestSuites: 0,
  testResults: [],
};

export default class ClosingLineReporter {
  private summary: RunSummary = summarizeRun(EMPTY_RESULTS);

  /**
   * Registers an exit listener that prints the closing line, and that changes an exit code of 0 to
   * 1 if the run failed.
   */
  constructor() {
    process.on('exit', (code) => {
      process.stdout.write(`${this.summary.lines.join('\n')}\n`);
      if (code === 0 && !this.summary.ok) process.exitCode = 1;
    });
  }

  /** Called by Jest after the last test. Only stores the summary, which is printed at exit. */
  onRunComplete(_contexts: unknown, results: RunResults): void {
    this.summary = summarizeRun(results, process.env['DMIOD_TEST_NO_SKIPS'] !== '1');
  }

  /**
   * Returns an Error if the run failed. Jest calls this method at the end and then fails the run.
   */
  getLastError(): Error | undefined {
    return this.summary.ok ? undefined : new Error(this.summary.lines.at(-1));
  }
}
