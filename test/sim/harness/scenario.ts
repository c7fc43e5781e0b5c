import { SimFailure } from './failure.ts';
import type { SimOptions } from './options.ts';
import { World, type Trace } from './simulation.ts';

/** How a seed went. `failure` is null when all is well. */
export interface SimResult {
  readonly failure: SimFailure | null;
  readonly events: number;
}

/** Plays a story in a world of its own, up to the first law that is broken. */
export function playStory(
  options: SimOptions,
  trace: Trace,
  story: (world: World) => void,
): SimResult {
  const world = new World(options, trace);
  try {
    story(world);
  } catch (error) {
    return { failure: asFailure(error), events: world.step };
  }
  return { failure: null, events: world.step };
}

/** A broken assertion of the core is a find too. */
export function asFailure(error: unknown): SimFailure {
  if (error instanceof SimFailure) return error;
  if (!(error instanceof Error)) return new SimFailure('exception', String(error));
  const failure = new SimFailure('exception', error.message);
  if (error.stack !== undefined) failure.stack = error.stack;
  return failure;
}
