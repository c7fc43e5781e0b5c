import { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';

/** What an action may do besides letting time pass, in the order in which it is decided. */
export const STEP_KINDS = [
  'fault',
  'crash',
  'operate',
  'legs',
  'rest',
  'scrub',
  'suspend',
  'network',
  'stall',
  'wire',
  'cut',
  'call',
] as const;
export type StepKind = (typeof STEP_KINDS)[number];

/** Something that was done, and what every generator was about to draw for it. */
interface Step {
  /** `12-call` is the call of action 12. */
  readonly name: string;
  readonly kind: StepKind;
  readonly prngs: readonly Prng[];
}

interface Action {
  readonly steps: readonly Step[];
  /** Events that happened after it. */
  readonly events: number;
}

/**
 * What a seed did, decision by decision, so that it can be played again without some of it. A step
 * that is left out draws nothing: each of the others finds its generators as they were.
 */
export class ActionScript {
  readonly actions: Action[] = [];
  private steps: Step[] = [];

  recordStep(action: number, kind: StepKind, prngs: readonly Prng[]): void {
    const copies = prngs.map((prng) => Object.assign(new Prng(0), prng));
    this.steps.push({ name: `${action}-${kind}`, kind, prngs: copies });
  }

  endAction(events: number): void {
    this.actions.push({ steps: this.steps, events });
    this.steps = [];
  }

  /** The action that failed has no end. */
  close(): void {
    if (this.steps.length > 0) this.endAction(0);
  }

  get stepNames(): readonly string[] {
    return this.actions.flatMap(({ steps }) => steps.map(({ name }) => name));
  }

  /** The same with these steps only; time passes as it did. */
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

/** The generators go on from where they were at that step. */
export function restorePrngs(prngs: readonly Prng[], saved: readonly Prng[]): void {
  for (const [i, prng] of prngs.entries()) Object.assign(prng, at(saved, i));
}
