// Decides which suites a soak runs. Suites rotate through the time budget: those that do not fit
// today have the oldest passes tomorrow, and then start first.

/** The latest pass of a suite. `time` is in ISO 8601 format, and `minutes` is the duration. */
interface Pass {
  readonly time: string;
  readonly commit: string;
  readonly minutes: number;
}
export type Passes = Readonly<Record<string, Pass>>;
export type Outcome = 'passed' | 'FAILED' | 'did not fit in the budget';

/** The assumed duration of a suite that has never passed. */
const DEFAULT_MINUTES = 10;

/** Returns the suites that have never passed, followed by the others from the oldest pass on. */
export function sortByLastPass(names: readonly string[], passes: Passes): string[] {
  const getTime = (name: string): string => passes[name]?.time ?? '';
  return names.toSorted((a, b) => getTime(a).localeCompare(getTime(b)));
}

/**
 * Calls `run` for each suite whose last duration fits in the rest of the budget, even after a
 * failure. The first suite always runs, because a suite may be longer than the whole budget.
 */
export function runWithinBudget(
  names: readonly string[],
  passes: Passes,
  budgetMinutes: number,
  run: (name: string) => { readonly hasPassed: boolean; readonly minutes: number },
): Map<string, Outcome> {
  const outcomes = new Map<string, Outcome>();
  let minutesLeft = budgetMinutes;
  for (const name of sortByLastPass(names, passes)) {
    if (outcomes.size > 0 && (passes[name]?.minutes ?? DEFAULT_MINUTES) > minutesLeft) {
      outcomes.set(name, 'did not fit in the budget');
      continue;
    }
    const { hasPassed, minutes } = run(name);
    minutesLeft -= minutes;
    outcomes.set(name, hasPassed ? 'passed' : 'FAILED');
  }
  return outcomes;
}
