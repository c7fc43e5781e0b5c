/*
 * The `dmio snapshot` subcommands. A snapshot is a read-only view of a device at one point in time.
 * A bookmark is a point in time without the data, since which the changed blocks are known.
 */

import { spawnSync } from 'node:child_process';
import { Option, type Command } from 'commander';
import type { RetentionPolicy } from '../../core/base/retention.ts';
import { ControlError } from '../../core/control/error.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { appendRange, describeUnreadable, type ByteRange } from '../../core/control/snapshots.ts';
import { CommandContext, withExample } from '../context.ts';
import {
  formatBorgMap,
  formatDiff,
  formatSnapshotCreated,
  formatSnapshotList,
} from '../format/snapshots.ts';
import { addRetentionOptions } from '../retention-options.ts';

const SYNC_TIMEOUT_MS = 120_000;

interface CreateOptions extends RetentionPolicy {
  label?: string;
  bookmark?: boolean;
  ifActive?: boolean;
}

/** Registers `dmio snapshot` and its subcommands. */
export function addSnapshot(program: Command): void {
  const snapshot = program
    .command('snapshot')
    .summary('create, list, remove, compare or roll back to snapshots')
    .description(
      reflow(`
        Manage the snapshots of a mirror. The snapshot "mon" of the device "data" is the read-only NBD
        export data@mon, which can also be attached and mounted. Before a block is overwritten, its old
        content is copied to a snapshot store inside the mirror. If the store fills up and cannot
        grow, the oldest snapshot is dropped and writes continue.

        A removed snapshot leaves a bookmark, which keeps no data but still records which blocks have
        changed since then.
      `),
    );
  withExample(
    snapshot,
    'dmio snapshot create data@mon',
    'dmio snapshot ls',
    'dmio snapshot rollback data@mon',
  );
  addSnapshotCreate(snapshot);
  addSnapshotLs(snapshot);
  addSnapshotRemove(snapshot);
  addSnapshotRollback(snapshot);
  addSnapshotDiff(snapshot);
}

function addSnapshotCreate(parent: Command): void {
  const command = parent
    .command('create')
    .summary('take a snapshot of a device in use')
    .description(
      reflow(`
        Take a crash-consistent snapshot, which contains every write that was acknowledged before the
        command started. Filesystems on an attached device are synced first, but not frozen.

        If the device has no snapshot store, the command adds one with 20% of the device's size. That
        needs legs that are files or have spare space, and all legs must be in sync.
      `),
    )
    .argument('<NAME|NAME@SNAPSHOT>', 'the device, and a name (default: the label and the time)')
    .option('--label <LABEL>', 'put the snapshot in a group, such as "hourly"')
    .option('--bookmark', 'create only a bookmark, which tracks changes but keeps no data')
    .option(
      '--if-active',
      'do nothing if this host does not serve the device, as on a standby node',
    );
  addRetentionOptions(command, 'snapshots with this label');
  withExample(
    command,
    'dmio snapshot create data@before-upgrade',
    'dmio snapshot create data --label hourly --keep 24',
    'dmio snapshot create data --label auto --keep-hourly 24 --keep-daily 7',
  );
  command.action(async (target: string, { ifActive, ...options }: CreateOptions) => {
    const context = new CommandContext(command);
    const { device: name, snapshot } = splitSnapshotName(target);
    if (ifActive === true && !(await isServedHere(context, name))) {
      const skipped = `this host does not serve ${name}, so no snapshot was created`;
      context.print({ name, snapshot: null }, [skipped]);
      return;
    }
    const warnings = await syncFilesystems(context, name);
    const args = { name, snapshot: snapshot ?? undefined, ...options };
    const report = await context.call('snapshot-create', args);
    context.print({ ...report, warnings }, formatSnapshotCreated(report));
    for (const warning of warnings) process.stderr.write(`dmio: warning: ${warning}\n`);
  });
}

/** Returns false if the device does not exist here, or if another host has taken it over. */
export async function isServedHere(context: CommandContext, name: string): Promise<boolean> {
  const { devices } = await context.call('ls', {});
  if (!devices.some((device) => device.name === name)) return false;
  const cause = (await context.call('status', { name, waitForStart: true })).devices[0]?.cause;
  if (cause?.code === 'start-failed') return cause.error.code !== 'taken-over';
  return cause !== undefined && cause?.code !== 'taken-over';
}

/**
 * Writes back what the kernel has cached for an attached device, so that a snapshot contains it.
 * Returns a warning if that fails. Filesystems are never frozen, because they would stay frozen if
 * this process were killed.
 */
export async function syncFilesystems(context: CommandContext, name: string): Promise<string[]> {
  const [device] = (await context.call('status', { name, waitForStart: true })).devices;
  if (device === undefined || device.attached.length === 0 || device.state === 'suspended')
    return [];
  const sync = (args: readonly string[]): boolean =>
    spawnSync('sync', args, { timeout: SYNC_TIMEOUT_MS, stdio: 'ignore' }).status === 0;
  const paths = device.mounts.map(({ path }) => path);
  // Syncing everything needs no access to the mount points, and also covers an unmounted device.
  if ((paths.length > 0 && sync(['--file-system', ...paths])) || sync([])) return [];
  return [
    `cannot sync ${device.attached.join(', ')}, so the snapshot may be missing recent writes`,
  ];
}

function addSnapshotLs(parent: Command): void {
  const command = parent
    .command('ls')
    .summary('list snapshots and bookmarks')
    .description(
      reflow(`
        List the snapshots and bookmarks, oldest first, and the usage of the snapshot store. USED is the
        old data that was overwritten between a snapshot and the next one.
      `),
    )
    .argument('[NAME]', 'name of the device (default: all devices)');
  withExample(command, 'dmio snapshot ls data');
  command.action(async (name: string | undefined) => {
    const context = new CommandContext(command);
    const report = await context.call('snapshot-ls', { name });
    context.print(report, formatSnapshotList(report, Date.now()));
  });
}

function addSnapshotRemove(parent: Command): void {
  const command = parent
    .command('remove')
    .summary('remove a snapshot or a bookmark')
    .description(
      reflow(`
        Remove a snapshot and free its space in the store. A bookmark with the same name remains, so
        that incremental backups can continue. Removing a bookmark deletes it.
      `),
    )
    .argument('<NAME@SNAPSHOT>', 'the device, and the name or ID of the snapshot')
    .option('--no-bookmark', 'do not keep a bookmark')
    .option('--force', 'remove the snapshot even if clients are reading it; their reads then fail');
  withExample(command, 'dmio snapshot remove data@mon');
  command.action(async (target: string, options: { bookmark: boolean; force?: boolean }) => {
    const context = new CommandContext(command);
    const args = { ...parseTarget(target), keepBookmark: options.bookmark, force: options.force };
    const report = await context.call('snapshot-remove', args);
    const note = report.isBookmarkKept ? '; a bookmark remains' : '';
    context.print(report, [`removed ${report.kind} ${report.name}@${report.snapshot}${note}`]);
  });
}

function addSnapshotRollback(parent: Command): void {
  const command = parent
    .command('rollback')
    .summary('restore a device to the content of a snapshot')
    .description(
      reflow(`
        Replace the content of a device with that of a snapshot. Changes since the newest snapshot are
        lost, so take another snapshot first if you may need them. All snapshots are kept, including
        later ones. The device must be detached and have no clients. After a crash, the rollback
        continues when the device starts. If part of the snapshot is corrupt or lost, the command
        fails before it changes anything.
      `),
    )
    .argument('<NAME@SNAPSHOT>', 'the device, and the name or ID of the snapshot')
    .option(
      '--abandon',
      'give up a rollback or transfer that cannot finish, and keep the partial result; takes only NAME',
    )
    .option('--force', 'skip the parts of the snapshot that cannot be read, and list them');
  withExample(command, 'dmio snapshot rollback data@before-upgrade');
  command.action(async (target: string, options: { abandon?: boolean; force?: boolean }) => {
    const context = new CommandContext(command);
    if (options.abandon === true) {
      const { device: name } = splitSnapshotName(target);
      const report = await context.call('snapshot-abandon', { name });
      const outcome = report.wasPending
        ? 'available again, with a mixture of old and new content'
        : 'no rollback or transfer is unfinished';
      context.print(report, [`${name}: ${outcome}`]);
      return;
    }
    const report = await context.call('snapshot-rollback', {
      ...parseTarget(target),
      force: options.force,
    });
    const { name, snapshot, unreadable } = report;
    const warning = `${describeUnreadable(unreadable)}. The device keeps its newer content there`;
    context.print(report, [
      `${name}: rolled back to ${snapshot.name}`,
      ...(unreadable.totalBytes > 0 ? [warning] : []),
    ]);
  });
}

function addSnapshotDiff(parent: Command): void {
  const command = parent
    .command('diff')
    .summary('list the ranges that have changed since a snapshot or bookmark')
    .description(
      reflow(`
        List the byte ranges that were written between two snapshots or bookmarks of a device, in whole
        chunks. The list never misses a change, but can include unchanged ranges.
      `),
    )
    .argument('<NAME@FROM>', 'the earlier snapshot or bookmark')
    .argument('[NAME@TO]', 'the later snapshot or bookmark (default: the live device)')
    .addOption(
      new Option('--format <FORMAT>', '"borg" prints a map for borg create --map').choices([
        'table',
        'borg',
      ]),
    );
  withExample(command, 'dmio snapshot diff data@mon data@tue', 'dmio snapshot diff data@mon');
  command.action(
    async (first: string, second: string | undefined, options: { format?: string }) => {
      const context = new CommandContext(command);
      const { name, snapshot: from } = parseTarget(first);
      const { device, snapshot: to } = splitSnapshotName(second ?? name);
      if (device !== name) {
        const reason = 'both must belong to the same device, as in data@mon data@tue';
        throw new ControlError('bad-argument', `cannot compare ${first} with ${second}: ${reason}`);
      }
      const ranges: ByteRange[] = [];
      for (let offsetBytes = 0; ;) {
        const page = await context.call('snapshot-diff', {
          name,
          from,
          to: to ?? undefined,
          offsetBytes,
        });
        for (const range of page.ranges) appendRange(ranges, range);
        if (page.nextOffsetBytes === null) {
          const report = { ...page, ranges };
          context.print(report, (options.format === 'borg' ? formatBorgMap : formatDiff)(report));
          return;
        }
        offsetBytes = page.nextOffsetBytes;
      }
    },
  );
}

/** Splits an argument that must name a snapshot. */
function parseTarget(text: string): { name: string; snapshot: string } {
  const { device, snapshot } = splitSnapshotName(text);
  if (snapshot !== null && snapshot !== '') return { name: device, snapshot };
  throw new ControlError(
    'bad-argument',
    `expected NAME@SNAPSHOT, got ${JSON.stringify(text)}. To list the snapshots, run: dmio snapshot ls ${shellQuote(device)}`,
  );
}
