// `dmio snapshot mount` and `unmount`. cli/local/mount does the work, and needs no daemon for an image.

import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { ControlError, getErrorMessage } from '../../core/control/error.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { snapshotError } from '../../core/control/snapshots.ts';
import { BACKUP_LABEL } from '../../core/control/transfers.ts';
import { checkServedHere, findCheckpoint, type Target } from '../client/checkpoints.ts';
import { CommandContext, withExample } from '../client/context.ts';
import { recordMount, recordUnmounts } from '../client/mounted-snapshots.ts';

/** The import is dynamic to keep the other commands fast to start. */
const loadMounts = () => import('../local/mount/mount.ts');

/** Registers `mount` below `dmio snapshot`. */
export function addSnapshotMount(parent: Command): void {
  const command = parent
    .command('mount')
    .summary('mount a snapshot or a backup image to recover files')
    .description(
      reflow(`
        Mount the filesystem in a snapshot or a backup image read-only. The journal is replayed in a
        temporary overlay, so that all synced files appear and the source stays unchanged. If there are
        several filesystems in partitions or LVM volumes, each gets a subdirectory. This requires root,
        and only root can enter the mount. Symbolic links in the mount are not followed.

        A full snapshot store never drops a mounted snapshot, even after a reboot. Writes to the device
        fail instead, so unmount the snapshot when you are done.
      `),
    )
    .argument('<NAME@SNAPSHOT|IMAGE>', 'the snapshot, or the path of a raw image')
    .argument('<DIR>', 'the mount point, which is created if necessary');
  withExample(
    command,
    'dmio snapshot mount data@mon /mnt/old',
    'dmio snapshot mount /backup/data/data-2026-03-01T020000.000Z.img /mnt/old',
  );
  command.action(async (source: string, directory: string) => {
    const context = new CommandContext(command);
    const { device, snapshot } = splitSnapshotName(source);
    const isImage = snapshot === null || source.includes('/');
    const copy = isImage ? source : await openSnapshot(context, device, snapshot);
    const { mountCopy } = await loadMounts();
    // A half-built overlay would keep the snapshot busy without appearing as a mount, so the first
    // signal lets the command finish or clean up.
    for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.once(signal, () => undefined);
    const exportNames = typeof copy === 'string' ? [] : [copy.exportName];
    for (const exportName of exportNames) await recordMount(context, exportName);
    const report = await mountCopy(copy, directory, (nbd) => detach(context, nbd)).catch(
      async (error: unknown) => {
        await recordUnmounts(context, exportNames);
        return explain(`mount ${source} at ${directory}`)(error);
      },
    );
    const lines = report.mounts.map(({ path, type }) => `mounted ${type} at ${path}`);
    if (!isImage) lines.push(...(await describeWriteLimit(context, device, directory)));
    context.print({ source, ...report }, lines);
    context.printWarnings(report.warnings);
  });
}

/** Registers `unmount` below `dmio snapshot`. */
export function addSnapshotUnmount(parent: Command): void {
  const command = parent
    .command('unmount')
    .summary('undo "dmio snapshot mount"')
    .description('Unmount a snapshot or a backup image, and remove its temporary overlay.')
    .argument('<DIR>', 'the directory that was given to "dmio snapshot mount"');
  withExample(command, 'dmio snapshot unmount /mnt/old');
  command.action(async (directory: string) => {
    const context = new CommandContext(command);
    const { unmountCopy, listMountedExports } = await loadMounts();
    const exportNames = listMountedExports();
    await unmountCopy(directory, (nbd) => detach(context, nbd)).catch(
      explain(`unmount ${directory}`),
    );
    await recordUnmounts(context, exportNames);
    context.print({ unmounted: directory }, [`unmounted ${directory}`]);
  });
}

/** Tries to undo each `dmio snapshot mount` that uses the /dev/nbdN, which stays attached. */
export async function unmountSnapshotsOn(device: string): Promise<void> {
  const { listUsers, unmountCopy } = await loadMounts();
  await Promise.allSettled(
    listUsers(device).map((path) => unmountCopy(path, () => Promise.resolve())),
  );
}

/** Throws `error`, or a more useful one if the removal of `target` has failed because it is mounted. */
export async function explainMounted(
  context: CommandContext,
  target: Target,
  error: unknown,
): Promise<never> {
  if (!(error instanceof ControlError) || error.code !== 'busy') throw error;
  const { id, name } = await findCheckpoint(context, target, 'remove');
  const commands = (await loadMounts()).listUnmountCommands(`${target.name}@${id}`);
  if (commands.length === 0) throw error;
  const reason = `it is mounted. First run: ${commands.join('; ')}`;
  throw new ControlError('busy', `cannot remove ${target.name}@${name}: ${reason}`);
}

/** Says how much clients can write to the device before the snapshots that are never dropped have filled the store. */
async function describeWriteLimit(
  context: CommandContext,
  name: string,
  directory: string,
): Promise<string[]> {
  const [status] = (await context.call('status', { name })).devices;
  const [store] = (await context.call('snapshot-ls', { name })).devices;
  if (store === undefined) return [];
  const snapshots = store.checkpoints.filter(({ kind }) => kind === 'snapshot');
  // A later snapshot can share its space with one that is never dropped.
  const kept = snapshots.slice(snapshots.findIndex(({ droppableAs }) => droppableAs === undefined));
  const freeBytes = kept.reduce((left, { usedBytes }) => left - usedBytes, store.capacityBytes);
  const canGrow = status?.spareBytes === undefined && store.limitBytes > store.storeBytes;
  return [
    `About ${formatBytes(freeBytes)} can be written to ${name}${canGrow ? ', and more if its snapshot store can grow' : ''}.`,
    'Beyond that, writes fail, because a mounted snapshot is never dropped.',
    'To get more back than that, copy it to another disk, or use "dmio snapshot rollback".',
    'cp may not notice failed writes, so sync, and check "dmio status" before the unmount.',
    `When you are done, run: dmio snapshot unmount ${shellQuote(directory)}`,
  ];
}

async function openSnapshot(context: CommandContext, device: string, ref: string) {
  await checkServedHere(context, device, `cannot mount ${device}@${ref}`);
  const { id, name, kind, label, uri } = await findCheckpoint(
    context,
    { name: device, snapshot: ref },
    'mount',
  );
  if (kind === 'bookmark')
    throw snapshotError(`mount ${device}@${ref}`, device, {
      code: 'is-bookmark',
      checkpoint: name,
    });
  if (label === BACKUP_LABEL) {
    const reason = 'it lasts only as long as its backup. Create another snapshot';
    throw new ControlError('busy', `cannot mount ${device}@${ref}: ${reason}`);
  }
  const attach = async () => {
    const { attached } = await context.call('attached', {});
    const report = await context.call('attach', { name: `${device}@${name}`, connections: 1 });
    return { ...report, wasAttached: attached.some((entry) => entry.device === report.device) };
  };
  return {
    exportName: `${device}@${id}`,
    uri: uri?.replace(/@[^@/?]*(?=\?|$)/, `@${id}`) ?? null,
    attach,
  };
}

/** Leaves a device alone that is gone, or that someone else has begun to use. */
async function detach(context: CommandContext, device: string): Promise<void> {
  await context.call('detach', { target: device }).catch((error: unknown) => {
    if (!(error instanceof ControlError) || !['no-device', 'busy'].includes(error.code))
      throw error;
  });
}

function explain(action: string): (error: unknown) => never {
  return (error) => {
    const code = error instanceof ControlError ? error.code : 'io';
    throw new ControlError(code, `cannot ${action}: ${getErrorMessage(error)}`);
  };
}
