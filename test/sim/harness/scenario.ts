import { SimFailure } from './failure.ts';
import type { SimOptions } from './options.ts';
import { Simulation, type Trace } from './simulation.ts';

/** How a seed went. `failure` is null when all is well. */
export interface SimResult {
  readonly failure: SimFailure | null;
  readonly events: number;
}

/** Plays a story in a world of its own, up to the first law that is broken. */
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

/** A broken assertion of the core is a find too. */
export function toSimFailure(error: unknown): SimFailure {
  if (error instanceof SimFailure) return error;
  if (!(error instanceof Error)) return new SimFailure('exception', String(error));
  const failure = new SimFailure('exception', error.message);
  failure.cause = error;
  if (error.stack !== undefined) failure.stack = error.stack;
  return failure;
}
