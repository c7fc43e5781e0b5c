// Applies every event to a leg in every reachable membership. The expected phase comes from the
// state diagram in ARCHITECTURE.md, so the test also keeps that diagram correct.

import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { Leg } from '../../../core/mirror/legs/leg.ts';
import type { LegState } from '../../../core/base/status.ts';
import { LEG_EVENTS, TRANSITIONS, type LegEvent } from '../../../core/mirror/legs/leg-state.ts';
import { ROOT } from '../../support/root.ts';

const EVENTS = Object.keys(LEG_EVENTS) as LegEvent[];
const STATES: readonly LegState[] = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'];
const ACTIVE_PHASES = ['resyncing', 'promoting', 'in-sync', 'evacuating', 'departing'];
const GENERATION = 7;

/** Returns the arrows of the diagram, as a map from "PHASE EVENT" to the next phase. */
function readDiagram(): Map<string, string> {
  const text = readFileSync(join(ROOT, 'ARCHITECTURE.md'), 'utf8');
  const arrows = new Map<string, string>();
  for (const [, from = '', events = '', to = ''] of text.matchAll(/^ +(\S+) -->\|(.+)\| (\S+)$/gm))
    for (const event of events.split(', ')) arrows.set(`${from} ${event}`, to);
  // The text below the diagram describes these transitions, which do not change the phase.
  for (const phase of ['inactive', 'removing', 'add-aborted', 'removed'])
    for (const event of ['fail-manually', 'undo-manual-failure'])
      arrows.set(`${phase} ${event}`, phase);
  return arrows;
}

const DIAGRAM = readDiagram();

/** The state in which assembly found a leg, and the events since then. */
interface History {
  readonly initial: LegState;
  readonly events: readonly LegEvent[];
}

function apply(leg: Leg, event: LegEvent): void {
  leg.transition(event, event === 'promote' ? GENERATION : 0);
}

function replay({ initial, events }: History): Leg {
  const leg = new Leg({ name: 'a', device: null, state: initial }, 0, 4);
  for (const event of events) apply(leg, event);
  return leg;
}

/** Returns the shortest history for each reachable membership, by a description of the latter. */
function findReachable(): Map<string, History> {
  const found = new Map<string, History>();
  const queue: History[] = STATES.map((initial) => ({ initial, events: [] }));
  for (const history of queue) {
    const { phase, state, failedByHand } = replay(history).membership;
    const name = `${phase} (${state}${failedByHand ? ', failed manually' : ''})`;
    if (found.has(name)) continue;
    found.set(name, history);
    for (const event of EVENTS.filter((candidate) => candidate in TRANSITIONS[phase]))
      queue.push({ ...history, events: [...history.events, event] });
  }
  return found;
}

const REACHABLE = findReachable();

it('has the same transitions in the table and in the diagram', () => {
  const table = Object.entries(TRANSITIONS).flatMap(([from, row]) =>
    Object.entries(row).map(([event, to]) => [`${from} ${event}`, to] as const),
  );
  expect(new Map(table)).toEqual(DIAGRAM);
});

it('can reach every phase', () => {
  const phases = [...REACHABLE.values()].map((history) => replay(history).membership.phase);
  expect(new Set(phases)).toEqual(new Set(Object.keys(TRANSITIONS)));
});

it('does not compile an assignment to the membership', () => {
  const leg = replay({ initial: 'failed', events: [] });
  // @ts-expect-error -- `state` has no setter.
  expect(() => (leg.state = 'in-sync')).toThrow(TypeError);
  // @ts-expect-error -- `membership` has no setter.
  expect(() => (leg.membership = { ...leg.membership, state: 'in-sync' })).toThrow(TypeError);
  // @ts-expect-error -- The fields of the membership are read-only.
  leg.membership.failedByHand = true;
});

describe.each([...REACHABLE])('a leg that is %s', (_, history) => {
  const before = replay(history).membership;
  const isAllowed = (event: LegEvent): boolean => DIAGRAM.has(`${before.phase} ${event}`);

  it.each(EVENTS.filter(isAllowed))('accepts %s', (event) => {
    const leg = replay(history);
    apply(leg, event);
    const phase = DIAGRAM.get(`${before.phase} ${event}`) ?? '';
    const isActive = ACTIVE_PHASES.includes(phase);
    const activeState = ['promoting', 'in-sync'].includes(phase) ? 'in-sync' : 'resyncing';
    const inactiveState = ACTIVE_PHASES.includes(before.phase) ? 'failed' : before.state;
    const keepsFlag = !isActive && event !== 'undo-manual-failure';
    expect(leg.membership).toEqual({
      phase,
      state: isActive ? activeState : inactiveState,
      failedByHand: event === 'fail-manually' || (keepsFlag && before.failedByHand),
      promotionGeneration: phase === 'promoting' ? GENERATION : 0,
    });
    expect(leg.isActive).toBe(isActive);
    expect(leg.isRemoving).toBe(['removing', 'add-aborted', 'removed'].includes(phase));
    expect(leg.reportedState).toBe(phase === 'promoting' ? 'resyncing' : leg.state);
  });

  it.each(EVENTS.filter((event) => !isAllowed(event)))('refuses %s and is unchanged', (event) => {
    const leg = replay(history);
    expect(() => apply(leg, event)).toThrow(`${event} is not allowed in phase ${before.phase}`);
    expect(leg.membership).toEqual(before);
  });
});
