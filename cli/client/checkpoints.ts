// Looks up a snapshot or bookmark for the commands that need more than its name.

import { forwardedError } from '../../core/control/error.ts';
import { snapshotError, type CheckpointInfo } from '../../core/control/snapshots.ts';
import type { CommandContext } from './context.ts';

export interface Target {
  readonly name: string;
  readonly snapshot: string;
}

/**
 * Returns the checkpoint with the target's ID, or the newest one with its name.
 * @param verb completes "cannot ... NAME@SNAPSHOT"
 */
export async function findCheckpoint(
  context: CommandContext,
  { name, snapshot }: Target,
  verb: string,
): Promise<CheckpointInfo> {
  const [device] = (await context.call('snapshot-ls', { name })).devices;
  const found = device?.checkpoints.findLast((entry) => [entry.id, entry.name].includes(snapshot));
  if (found !== undefined) return found;
  throw snapshotError(`${verb} ${name}@${snapshot}`, name, {
    code: 'not-found',
    checkpoint: snapshot,
  });
}

/**
 * Refuses `action` on a forwarding host, which can list the snapshots of a volume but cannot read them.
 * @throws ControlError with code `forwarded`
 */
export async function checkServedHere(
  context: CommandContext,
  name: string,
  action: string,
): Promise<void> {
  const [device] = (await context.call('status', { name, waitForStart: true })).devices;
  if (device?.forward !== undefined) throw forwardedError(action, name, device.forward.host);
}
