/**
 * The management state of a running device. `nextState` is the only function that changes it, and
 * gate.ts says which commands each state accepts.
 *
 *     active  <-- load, unload -->  loaded
 *        ^                            |
 *        | resume                     | suspend
 *        +------- suspended <---------+
 *
 * An active device can be suspended too, and a suspended device can have an inactive table. A
 * takeover ends every state, and is final. The health of a mirror (in sync, degraded) is not part
 * of this state, and neither is the suspension of I/O after the loss of a peer.
 */
import { assert } from '../../core/base/assert.ts';
import type { TakenOver } from '../../core/base/reasons.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import type { TargetsSpec } from '../table/spec.ts';
import type { DeviceContext } from './context.ts';

/** A table that `dmio reload` has validated and that the next resume activates. */
export interface InactiveTable {
  readonly spec: TargetsSpec;
  /** True if the resume may proceed after a failed flush (`--force`). */
  readonly force: boolean;
  /** The legs that were opened for this table because the live table does not have them open. */
  readonly addedLegs: OpenLegs;
  /** Lets the resume check for upper devices that have appeared since the table was loaded. */
  readonly context: DeviceContext;
}

/** A step that must succeed before I/O resumes, because an earlier change failed halfway. */
type ResumeStep = () => Promise<void>;

export type ManagementState =
  | { readonly kind: 'active' }
  /** The device serves I/O and has an inactive table. */
  | { readonly kind: 'loaded'; readonly table: InactiveTable }
  | {
      readonly kind: 'suspended';
      readonly table: InactiveTable | null;
      /** False after `suspend --noflush`. */
      readonly isFlushed: boolean;
      readonly beforeResume: ResumeStep | null;
    }
  /** The mirror has stopped because another host has taken it over. */
  | { readonly kind: 'taken-over'; readonly cause: TakenOver };

export type StateChange =
  | { readonly kind: 'load'; readonly table: InactiveTable }
  /** The inactive table was discarded or has become the live table. */
  | { readonly kind: 'unload' }
  | { readonly kind: 'suspend'; readonly isFlushed: boolean }
  | { readonly kind: 'require-before-resume'; readonly step: ResumeStep | null }
  | { readonly kind: 'resume' }
  | { readonly kind: 'take-over'; readonly cause: TakenOver };

/**
 * Returns the state after `change`. A takeover can happen in the middle of a command, so the
 * remaining changes of that command are ignored. Any other impossible change is an internal error.
 */
export function nextState(state: ManagementState, change: StateChange): ManagementState {
  if (state.kind === 'taken-over') return state;
  const serving = (table: InactiveTable | null): ManagementState =>
    table === null ? { kind: 'active' } : { kind: 'loaded', table };
  switch (change.kind) {
    case 'load':
    case 'unload': {
      const table = change.kind === 'load' ? change.table : null;
      return state.kind === 'suspended' ? { ...state, table } : serving(table);
    }
    case 'suspend': {
      assert(state.kind !== 'suspended', 'the device is already suspended');
      const table = state.kind === 'loaded' ? state.table : null;
      return { kind: 'suspended', table, isFlushed: change.isFlushed, beforeResume: null };
    }
    case 'require-before-resume':
      assert(state.kind === 'suspended', 'only a suspended device can delay its resume');
      return { ...state, beforeResume: change.step };
    case 'resume':
      assert(state.kind === 'suspended' && state.beforeResume === null, 'the device cannot resume');
      return serving(state.table);
    case 'take-over':
      return { kind: 'taken-over', cause: change.cause };
  }
}
