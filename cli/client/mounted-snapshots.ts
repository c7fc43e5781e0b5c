// Tells the snapshot store which snapshots are mounted or attached, so that it never drops them.

import { fallBackOn, ignore } from '../../core/base/expected-errors.ts';
import { isControlError } from '../../core/control/error.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { findCheckpoint } from './checkpoints.ts';
import type { CommandContext } from './context.ts';

/** Protects the snapshot `DEVICE@SNAPSHOT`, also across a reboot. Does nothing for a device. */
export function recordMount(context: CommandContext, exportName: string): Promise<void> {
  return setMounted(context, exportName, true);
}

/**
 * Ends the protection of each `DEVICE@ID` that is neither mounted nor attached. After a failure, the
 * protection remains.
 */
export async function recordUnmounts(
  context: CommandContext,
  exportNames: readonly string[],
): Promise<void> {
  if (exportNames.length === 0) return;
  const { listMountedExports } = await import('../local/mount/mount.ts');
  const inUse = [...listMountedExports(), ...(await listAttachedSnapshots(context))];
  for (const exportName of exportNames.filter((one) => !inUse.includes(one)))
    await setMounted(context, exportName, false).catch(ignore(isControlError));
}

/** Returns `DEVICE@ID` for each attached snapshot that the daemon can look up. */
export async function listAttachedSnapshots(context: CommandContext): Promise<string[]> {
  const report = await context.call('attached', {}).catch(ignore(isControlError));
  const lookups = (report?.attached ?? []).map(async (attachment) => {
    const { device: name, snapshot } = splitSnapshotName(attachment.name);
    if (snapshot === null) return [];
    return findCheckpoint(context, { name, snapshot }, 'find').then(
      ({ id }) => [`${name}@${id}`],
      fallBackOn(isControlError, []),
    );
  });
  return (await Promise.all(lookups)).flat();
}

async function setMounted(
  context: CommandContext,
  exportName: string,
  isHeld: boolean,
): Promise<void> {
  const { device: name, snapshot } = splitSnapshotName(exportName);
  if (snapshot === null) return;
  // A read-only device refuses the record, and drops nothing.
  await context
    .call('snapshot-hold', { name, snapshot, isHeld, forMount: true })
    .catch(ignore(['unsupported']));
}
