// Looks up a snapshot or bookmark for the commands that need more than its name.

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
