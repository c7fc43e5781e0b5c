// The generator's table of actions, and the commands that no action sends.
import type { CommandName } from '../../../core/control/messages.ts';
import type { Action } from '../action.ts';
import { DEVICE_ACTIONS } from './devices.ts';
import { FAULT_ACTIONS } from './faults.ts';
import { LEG_ACTIONS } from './legs.ts';
import { MOVE_ACTIONS } from './moves.ts';
import { SNAPSHOT_ACTIONS } from './snapshots.ts';

export const ACTIONS: Readonly<Record<string, Action>> = {
  ...DEVICE_ACTIONS,
  ...LEG_ACTIONS,
  ...SNAPSHOT_ACTIONS,
  ...MOVE_ACTIONS,
  ...FAULT_ACTIONS,
};

/** The commands that are sent during or after every step (step.ts, world.ts and host.ts). */
export const STEP_COMMANDS: readonly CommandName[] = [
  'status',
  'confirm-fenced',
  'snapshot-ls',
  'table',
  'info',
  'events',
  'ls',
];

/** The commands that the test never sends, each with the reason. */
export const EXCLUDED_COMMANDS: Readonly<Partial<Record<CommandName, string>>> = {
  attach: 'needs the nbd driver of the kernel, which only the guest tests have',
  detach: 'needs the nbd driver of the kernel, which only the guest tests have',
  'clear-owner':
    'takes an export of a dmiod away from a mirror, and no leg of this test is such an export',
};
