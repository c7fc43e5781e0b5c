/*
 * Records the decisions of a random simulator run, so that minimize.ts can replay a subset of them.
 *
 * A run is a sequence of actions. Each action performs zero or more steps, such as submitting a
 * request or injecting a fault, and then lets the simulation process some events, such as I/O
 * completions and timers.
 */

import { Prng } from '../../support/util/prng.ts';
import { at } from '../util/at.ts';

/**
 * The kinds of steps, in the order in which an action considers them.
 *
 * - `fault`, `stall`: inject a disk fault, or start or end a disk hang.
 * - `crash`: crash and restart the daemon.
 * - `operate`: fail a leg manually, or restart the daemon cleanly.
 * - `legs`: add, fail, remove, re-add or replace a leg.
 * - `rest`: wait until all I/O has completed.
 * - `scrub`, `suspend`: start or stop a scrub, or suspend and resume the device.
 * - `network`, `wire`: inject a fault on the connection to a remote leg, or on that of an NBD
 *   client.
 * - `cut`: truncate a leg or restore its size.
 * - `call`: submit a client request.
 */
export const STEP_KINDS = [
  'fault',
  'crash',
  'operate',
  'legs',
  'rest',
  'scrub',
  'suspend',
  'change',
  'network',
  'stall',
  'wire',
  'cut',
  'call',
] as const;
export type StepKind = (typeof STEP_KINDS)[number];

/** One recorded step, with the state of every random number generator just before the step. */
interface Step {
  /** The action number and the kind. For example, `12-call` is the client request of action 12. */
  readonly name: string;
  readonly kind: StepKind;
  readonly prngs: readonly Prng[];
}

interface Action {
  readonly steps: readonly Step[];
  /** The number of events that the simulation processed after these steps. */
  readonly events: number;
}

/**
 * The recording of one run. A replay restores the random number generators before each step, so
 * omitting a step does not change the random numbers that the other steps receive.
 */
export class ActionScript {
  readonly actions: Action[] = [];
  private steps: Step[] = [];

  /** Adds a step to the current action, with copies of the generators. */
  recordStep(action: number, kind: StepKind, prngs: readonly Prng[]): void {
    const copies = prngs.map((prng) => Object.assign(new Prng(0), prng));
    this.steps.push({ name: `${action}-${kind}`, kind, prngs: copies });
  }

  /** Ends the current action, after which the simulation processed `events` events. */
  endAction(events: number): void {
    this.actions.push({ steps: this.steps, events });
    this.steps = [];
  }

  /** Ends the recording. This keeps the steps of an action that a failure interrupted. */
  close(): void {
    if (this.steps.length > 0) this.endAction(0);
  }

  get stepNames(): readonly string[] {
    return this.actions.flatMap(({ steps }) => steps.map(({ name }) => name));
  }

  /** Returns a copy with only the named steps. Every action keeps its number of events. */
  filter(stepNames: readonly string[]): ActionScript {
    const kept = new Set(stepNames);
    const script = new ActionScript();
    for (const { steps, events } of this.actions) {
      script.steps = steps.filter(({ name }) => kept.has(name));
      script.endAction(events);
    }
    return script;
  }
}

/** Resets each generator to the state that was saved with a step. */
export function restorePrngs(prngs: readonly Prng[], saved: readonly Prng[]): void {
  for (const [i, prng] of prngs.entries()) Object.assign(prng, at(saved, i));
}
