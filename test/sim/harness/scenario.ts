/*
 * Runs a scenario (a function that drives a `Simulation`) and converts its outcome into a result.
 */

import { SimFailure } from './failure.ts';
import type { SimOptions } from './options.ts';
import { Simulation, type Trace } from './simulation.ts';

/**
 * The outcome of one run. `failure` describes the check that failed, or is null if all checks
 * passed. `events` is the run's length in steps of logical time (request submissions, completions
 * and clock callbacks).
 */
export interface SimResult {
  readonly failure: SimFailure | null;
  readonly events: number;
}

/**
 * Runs `scenario` in a new simulation until it finishes or a check fails. An exception from the
 * scenario is returned as the failure, but one from constructing the simulation propagates.
 */
export function runScenario(
  options: SimOptions,
  trace: Trace,
  scenario: (sim: Simulation) => void,
): SimResult {
  const sim = new Simulation(options, trace);
  try {
    scenario(sim);
  } catch (error) {
    return { failure: toSimFailure(error), events: sim.step };
  }
  return { failure: null, events: sim.step };
}

/**
 * Converts any exception into a `SimFailure`, because a failed assertion in the product is also a
 * bug.
 */
export function toSimFailure(error: unknown): SimFailure {
  if (error instanceof SimFailure) return error;
  if (!(error instanceof Error)) return new SimFailure('exception', String(error));
  const failure = new SimFailure('exception', error.message);
  failure.cause = error;
  if (error.stack !== undefined) failure.stack = error.stack;
  return failure;
}
