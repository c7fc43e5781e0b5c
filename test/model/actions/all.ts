// The generator's table of actions, and the commands that no action sends.
import type { CommandName } from '../../../core/control/commands.ts';
import type { Action } from '../action.ts';
import { DEVICE_ACTIONS } from './devices.ts';
import { FAULT_ACTIONS } from './faults.ts';
import { LEG_ACTIONS } from './legs.ts';
import { MISTAKES } from './mistakes.ts';
import { MOVE_ACTIONS } from './moves.ts';
import { RESTART_ACTIONS } from './restarts.ts';
import { SNAPSHOT_ACTIONS } from './snapshots.ts';
import { STEP_FAULTS } from './step-faults.ts';
import { TRANSFER_ACTIONS } from './transfers.ts';

export const ACTIONS: Readonly<Record<string, Action>> = {
  ...DEVICE_ACTIONS,
  ...LEG_ACTIONS,
  ...SNAPSHOT_ACTIONS,
  ...TRANSFER_ACTIONS,
  ...MOVE_ACTIONS,
  ...MISTAKES,
  ...FAULT_ACTIONS,
  ...RESTART_ACTIONS,
  ...STEP_FAULTS,
};

/** The commands that are sent during or after every step (step.ts, world.ts and host.ts). */
export const STEP_COMMANDS: readonly CommandName[] = [
  'status',
  'confirm-fenced',
  'snapshot-ls',
  'events',
  'ls',
];

/** The commands that the test never sends, each with the reason. */
export const EXCLUDED_COMMANDS: Readonly<Partial<Record<CommandName, string>>> = {
  'zero-superblock': 'concerns only legs that belong to no device',
  'snapshot-failed':
    'only raises a warning, which test/integration/commands/conditions.test.ts covers',
  'check-witness': 'changes nothing, and test/integration/witness-client.test.ts covers it',
  attach: 'needs the nbd driver of the kernel, which only the guest tests have',
  detach: 'needs the nbd driver of the kernel, which only the guest tests have',
};
