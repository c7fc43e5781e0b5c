/*
 * The state machine for the membership of a leg in a RAID 1 mirror. ARCHITECTURE.md has the
 * diagram, and a test compares that diagram with `TRANSITIONS`.
 *
 * A leg's phase determines which events may happen to the leg. A leg's state is what the superblock
 * records and what users see. The two differ because a change takes effect in memory before the
 * superblock update for that change has committed, and because the three inactive states (failed,
 * missing and stale) differ only in how the leg became inactive.
 *
 * This module checks only the leg's own phase. The callers in ../mirror.ts and membership.ts check
 * the conditions that involve other legs, such as the rule that the last copy stays, and request
 * the superblock update.
 */

import { assert } from '../../base/assert.ts';
import type { LegState } from '../../base/status.ts';

export type LegPhase =
  | 'resyncing'
  /** The leg is in sync, but the superblock update that says so has not committed. */
  | 'promoting'
  | 'in-sync'
  /**
   * The leg has failed a metadata write, and is recorded as failed. It stays active, without
   * metadata writes, until the regions that only this leg can read have been copied (invariant I10).
   */
  | 'evacuating'
  /** The leg's host is shutting down. The leg is recorded as resyncing, but is not promoted. */
  | 'departing'
  /** The leg is failed, missing or stale, and may be re-added. */
  | 'inactive'
  /** The leg is being removed. If a superblock update fails, the leg becomes inactive again. */
  | 'removing'
  /** The update that added the leg failed. The leg is removed by the next update that commits. */
  | 'add-aborted'
  | 'removed';

/**
 * What each event changes besides the phase. `fail-manually` also applies to a leg that is already
 * inactive, which keeps its state (see `applyLegEvent`).
 */
export const LEG_EVENTS = {
  promote: { state: 'in-sync' },
  'commit-promotion': {},
  demote: { state: 'resyncing' },
  evacuate: { state: 'resyncing' },
  depart: { state: 'resyncing' },
  'cancel-departure': {},
  fail: {},
  'fail-manually': { failedByHand: true },
  'undo-manual-failure': { failedByHand: false },
  're-add': { state: 'resyncing', failedByHand: false },
  remove: {},
  'cancel-removal': {},
  'abort-add': {},
  'commit-removal': {},
} as const;
export type LegEvent = keyof typeof LEG_EVENTS;

const EJECTIONS = { fail: 'inactive', 'fail-manually': 'inactive' } as const;
const FAILURES = { ...EJECTIONS, evacuate: 'evacuating' } as const;
const EXITS = { ...FAILURES, depart: 'departing' } as const;

/** Returns the transitions that only set or clear `failedByHand` on a leg that is not active. */
function markIn(phase: LegPhase): Partial<Record<LegEvent, LegPhase>> {
  return { 'fail-manually': phase, 'undo-manual-failure': phase };
}

export const TRANSITIONS: Readonly<Record<LegPhase, Partial<Record<LegEvent, LegPhase>>>> = {
  resyncing: { ...EXITS, promote: 'promoting' },
  promoting: { ...EXITS, 'commit-promotion': 'in-sync', demote: 'resyncing' },
  'in-sync': { ...EXITS, demote: 'resyncing' },
  evacuating: EJECTIONS,
  departing: { ...FAILURES, 'cancel-departure': 'resyncing' },
  inactive: {
    ...markIn('inactive'),
    're-add': 'resyncing',
    remove: 'removing',
    'abort-add': 'add-aborted',
  },
  removing: { ...markIn('removing'), 'cancel-removal': 'inactive', 'commit-removal': 'removed' },
  'add-aborted': { ...markIn('add-aborted'), 'commit-removal': 'removed' },
  removed: markIn('removed'),
};

/** The place of a leg in its mirror. The value is immutable, and `Leg.transition` replaces it. */
export interface LegMembership {
  readonly phase: LegPhase;
  readonly state: LegState;
  /**
   * True if an operator failed the leg, or a different file or disk was found at its path. Such a
   * leg is never re-added automatically.
   */
  readonly failedByHand: boolean;
  /** In the phase `promoting`, the generation of the update that promotes the leg. Otherwise 0. */
  readonly promotionGeneration: number;
}

/** Returns true if a leg in this state receives every write. */
export function isActiveState(state: LegState | undefined): state is 'in-sync' | 'resyncing' {
  return state === 'in-sync' || state === 'resyncing';
}

/**
 * Returns the membership that follows from `event`. An active leg that becomes inactive is recorded
 * as failed. `promotionGeneration` must be 0 for every event except `promote`.
 *
 * @throws an assertion error if `TRANSITIONS` does not allow the event in the current phase.
 */
export function applyLegEvent(
  current: LegMembership,
  event: LegEvent,
  promotionGeneration: number,
): LegMembership {
  const phase = TRANSITIONS[current.phase][event];
  assert(phase !== undefined, `the leg event ${event} is not allowed in phase ${current.phase}`);
  const state = phase === 'inactive' && isActiveState(current.state) ? 'failed' : current.state;
  return { ...current, phase, state, promotionGeneration, ...LEG_EVENTS[event] };
}
