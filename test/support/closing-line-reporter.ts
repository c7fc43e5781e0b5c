// A Jest reporter that ends the output with the line `N passed, N failed, N skipped`. The line is
// written when the process exits, so that none of Jest's own messages can follow it.

/** The counters of Jest's AggregatedResult that the closing line uses. */
export interface RunResults {
  readonly numPassedTests: number;
  readonly numFailedTests: number;
  readonly numPendingTests: number;
  readonly numTodoTests: number;
  /**
   * Test files that failed as a whole: the file did not load, had no test, or threw in afterAll.
   */
  readonly numRuntimeErrorTestSuites: number;
}

export interface RunSummary {
  readonly line: string;
  readonly ok: boolean;
}

/**
 * Returns the closing line and whether the run succeeded. A file that failed as a whole counts as
 * one failed test. A run in which no test passed is a failure.
 */
export function summarizeRun(results: RunResults): RunSummary {
  const passed = results.numPassedTests;
  const failed = results.numFailedTests + results.numRuntimeErrorTestSuites;
  const skipped = results.numPendingTests + results.numTodoTests;
  return {
    line: `${passed} passed, ${failed} failed, ${skipped} skipped`,
    ok: failed === 0 && passed > 0,
  };
}

/** The results before onRunComplete, so that an early exit is reported as a failed run. */
const EMPTY_RESULTS: RunResults = {
  numPassedTests: 0,
  numFailedTests: 0,
  numPendingTests: 0,
  numTodoTests: 0,
  numRuntimeErrorTestSuites: 0,
};

export default class ClosingLineReporter {
  private summary: RunSummary = summarizeRun(EMPTY_RESULTS);

  /**
   * Registers an exit listener that prints the closing line, and that changes an exit code of 0 to
   * 1 if the run failed.
   */
  constructor() {
    process.on('exit', (code) => {
      process.stdout.write(`${this.summary.line}\n`);
      if (code === 0 && !this.summary.ok) process.exitCode = 1;
    });
  }

  /** Called by Jest after the last test. Only stores the summary, which is printed at exit. */
  onRunComplete(_contexts: unknown, results: RunResults): void {
    this.summary = summarizeRun(results);
  }

  /**
   * Returns an Error if the run failed. Jest calls this method at the end and then fails the run.
   */
  getLastError(): Error | undefined {
    return this.summary.ok ? undefined : new Error(this.summary.line);
  }
}
