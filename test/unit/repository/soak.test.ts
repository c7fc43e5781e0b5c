// Tests the order in which the soak runs its suites, and its time budget.
import { runWithinBudget } from '../../support/soak/schedule.ts';

const passedOn = (day: number, minutes: number) => ({
  time: `2026-01-0${day}`,
  commit: '',
  minutes,
});
const PASSES = { recent: passedOn(3, 2), old: passedOn(1, 5), long: passedOn(2, 40) };

/** Returns the outcomes in order. Each suite takes 10 minutes, whatever its last pass took. */
function soak(names: string[], budgetMinutes: number, failing = ''): string[] {
  const run = (name: string) => ({ hasPassed: name !== failing, minutes: 10 });
  return [...runWithinBudget(names, PASSES, budgetMinutes, run)].map((entry) => entry.join(' '));
}

it('runs a suite that has never passed first, and then the least recently passed', () => {
  expect(soak(['recent', 'old', 'new'], 99)).toEqual(['new passed', 'old passed', 'recent passed']);
});

it('leaves out a suite that does not fit, and still runs a shorter one', () => {
  const outcomes = soak(['old', 'long', 'recent'], 30);
  expect(outcomes).toEqual(['old passed', 'long did not fit in the budget', 'recent passed']);
});

it('charges the actual duration to the budget', () => {
  expect(soak(['old', 'recent'], 11)).toEqual(['old passed', 'recent did not fit in the budget']);
});

it('runs the first suite even if it is longer than the budget', () => {
  expect(soak(['long'], 1)).toEqual(['long passed']);
});

it('continues after a failure', () => {
  expect(soak(['old', 'recent'], 30, 'old')).toEqual(['old FAILED', 'recent passed']);
});
