/*
 * The `dmio snapshot` subcommands. A snapshot is a read-only view of a device at one point in time.
 * A bookmark is a point in time without the data, since which the changed blocks are known.
 */

import { Option, type Command } from 'commander';
import { ignore } from '../../core/base/expected-errors.ts';
import type { RetentionPolicy } from '../../core/base/retention.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import type { CommandArgs } from '../../core/control/commands.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import {
  appendRange,
  describeUnreadable,
  snapshotError,
  type ByteRange,
  type SnapshotRemoveReport,
} from '../../core/control/snapshots.ts';
import { findCheckpoint, type Target } from '../client/checkpoints.ts';
import { CommandContext, withExample } from '../client/context.ts';
import {
  formatBorgMap,
  formatDiff,
  formatSnapshotCreated,
  formatSnapshotList,
  formatSnapshotRemoved,
} from '../format/snapshots.ts';
import {
  describeFailure,
  describeJob,
  isServedElsewhere,
  parseJobDevice,
  REPORT_TIMEOUT_MS,
} from './jobs.ts';
import { addRetentionOptions, formatDryRun } from './snapshot-options.ts';
import { addSnapshotMount, addSnapshotUnmount, explainMounted } from './snapshot-mount.ts';
import { runProgramSync } from '../../daemon/host/os/programs.ts';

const SYNC_TIMEOUT_MS = 120_000;

interface CreateOptions extends RetentionPolicy {
  label?: string;
  bookmark?: boolean;
  ifActive?: boolean;
  dryRun?: boolean;
}

/** Registers `dmio snapshot` and its subcommands. */
export function addSnapshot(program: Command): void {
  const snapshot = program
    .command('snapshot')
    .summary('create, list, mount, remove, compare or roll back to snapshots')
    .description(
      reflow(`
        Manage the snapshots of a mirror. The snapshot "mon" of the device "data" is the read-only NBD
        export data@mon, which can also be attached and mounted. Before a block is overwritten, its old
        content is copied to a snapshot store inside the mirror. If the store fills up and cannot
        grow, dmiod drops the snapshots that it has taken itself, beginning with those under a --keep
        option. Manual, held and mounted snapshots are never dropped, and writes fail instead.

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
  addSnapshotMount(snapshot);
  addSnapshotUnmount(snapshot);
  addSnapshotRemove(snapshot);
  addSnapshotHold(snapshot, 'hold');
  addSnapshotHold(snapshot, 'release');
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
        command started. Filesystems on an attached device are synced first, but not frozen. The snapshots
        of several devices capture a single point in time.

        If the device has no snapshot store, the command adds one with up to 20% of the device's size. That
        needs legs that are files or have spare space, and all legs must be in sync.

        A run with --if-active or a --keep option counts as scheduled. If it fails, "dmio status" warns
        until a snapshot with the same label succeeds, or until you run "dmio acknowledge". A run
        with --if-active and no snapshot name creates none if nothing has been written since the newest snapshot
        with its label, so that idle disks can sleep.
      `),
    )
    .argument(
      '<NAME|NAME@SNAPSHOT...>',
      'each device, and a name (default: the label and the time)',
    )
    .option('--label <LABEL>', 'put the snapshot in a group, such as "hourly"')
    .option('--bookmark', 'create only a bookmark, which tracks changes but keeps no data')
    .option('--if-active', 'do nothing if another host serves the device, as on a forwarding host');
  addRetentionOptions(command, 'snapshots with this label');
  withExample(
    command,
    'dmio snapshot create data@before-upgrade',
    'dmio snapshot create db@mon db-log@mon',
    'dmio snapshot create data --label hourly --keep 24',
    'dmio snapshot create data --label auto --keep-hourly 24 --keep-daily 7',
  );
  command.action(async ([first, ...others]: [string, ...string[]], options: CreateOptions) => {
    const targets = [parseJobDevice(first), ...others] as const;
    const context = new CommandContext(command);
    try {
      await createSnapshots(context, targets, { ...options, ifChanged: options.ifActive === true });
    } catch (error) {
      const names = targets.map((target) => splitSnapshotName(target).device);
      const { isScheduled, ...job } = describeJob(command, names);
      for (const name of isScheduled ? names : []) {
        const args = { name, label: options.label ?? '', ...job, ...describeFailure(error) };
        // The error of the snapshot matters more than that of the report.
        await context
          .call('snapshot-failed', args, REPORT_TIMEOUT_MS)
          .catch(ignore(isControlError));
      }
      throw error;
    }
  });
}

async function createSnapshots(
  context: CommandContext,
  targets: readonly [string, ...string[]],
  { ifActive, dryRun, ...options }: CreateOptions & { readonly ifChanged: boolean },
): Promise<void> {
  const toMember = (target: string) => {
    const { device: name, snapshot } = splitSnapshotName(target);
    return { name, snapshot: snapshot ?? undefined };
  };
  const first = toMember(targets[0]);
  const members = targets.map(toMember);
  const isGroup = members.length > 1;
  const names = members.map(({ name }) => name);
  if (ifActive === true) {
    const elsewhere = await Promise.all(names.map((name) => isServedElsewhere(context, name)));
    if (elsewhere.every(Boolean)) {
      const skipped = `this host does not serve ${names.join(', ')}, so no snapshot was created`;
      context.print(isGroup ? { snapshots: [] } : { name: first.name, snapshot: null }, [skipped]);
      return;
    }
  }
  if (dryRun === true) return previewSnapshots(context, members, options);
  const warnings: string[] = [];
  for (const name of names) warnings.push(...(await syncFilesystems(context, name)));
  if (isGroup) {
    const { snapshots } = await context.call('snapshot-create-group', { members, ...options });
    context.print({ snapshots, warnings }, snapshots.flatMap(formatSnapshotCreated));
  } else {
    const report = await context.call('snapshot-create', { ...first, ...options });
    context.print({ ...report, warnings }, formatSnapshotCreated(report));
  }
  context.printWarnings(warnings);
}

async function previewSnapshots(
  context: CommandContext,
  members: readonly Pick<CommandArgs<'snapshot-preview'>, 'name' | 'snapshot'>[],
  options: Omit<CommandArgs<'snapshot-preview'>, 'name' | 'snapshot'>,
): Promise<void> {
  const preview = (ifChanged: boolean) =>
    Promise.all(
      members.map((member) =>
        context.call('snapshot-preview', { ...member, ...options, ifChanged }),
      ),
    );
  // Cached writes decide whether a device has changed.
  if (options.ifChanged === true)
    for (const { name } of members) await syncFilesystems(context, name);
  let snapshots = await preview(options.ifChanged === true);
  // If one member of a group has changed, all of them get a snapshot.
  if (new Set(snapshots.map(({ isUnchanged }) => isUnchanged)).size > 1)
    snapshots = await preview(false);
  const lines = formatDryRun(
    snapshots.flatMap(({ name, removed }) => removed.map((old) => `snapshot ${name}@${old}`)),
  );
  const [first] = snapshots;
  if (first !== undefined && snapshots.length === 1)
    context.print({ ...first, dryRun: true }, lines);
  else context.print({ snapshots, dryRun: true }, lines);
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
    runProgramSync('sync', args, { timeoutMs: SYNC_TIMEOUT_MS }).code === 0;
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
        old data that was overwritten between a snapshot and the next one. The internal bookmarks, which
        backups, replication and schedules leave behind, appear only with --all or --json.
      `),
    )
    .argument('[NAME]', 'name of the device (default: all devices)')
    .option('--all', 'also list the internal bookmarks');
  withExample(command, 'dmio snapshot ls data');
  command.action(async (name: string | undefined, options: { all?: boolean }) => {
    const context = new CommandContext(command);
    const report = await context.call('snapshot-ls', { name });
    context.print(report, formatSnapshotList(report, Date.now(), options.all === true));
    context.printWarnings(report.warnings ?? []);
  });
}

function addSnapshotRemove(parent: Command): void {
  const command = parent
    .command('remove')
    .summary('remove snapshots or bookmarks')
    .description(
      reflow(`
        Remove a snapshot and free its space in the store. A bookmark with the same name remains, so
        that incremental backups can continue. Removing a bookmark deletes it. Nothing is removed if one
        of the snapshots is held or does not exist.
      `),
    )
    .argument('<NAME@SNAPSHOT...>', 'the device, and the name or ID of each snapshot')
    .option('--no-bookmark', 'do not keep a bookmark')
    .option('--force', 'remove the snapshot even if clients are reading it; their reads then fail');
  withExample(command, 'dmio snapshot remove data@mon data@tue');
  command.action(async (texts: string[], options: { bookmark: boolean; force?: boolean }) => {
    const context = new CommandContext(command);
    const targets = texts.map(parseTarget);
    const isSingle = targets.length === 1;
    const removed: SnapshotRemoveReport[] = [];
    try {
      for (const target of isSingle ? targets : await resolveRemovals(context, targets)) {
        const args = { ...target, keepBookmark: options.bookmark, force: options.force };
        removed.push(
          await context
            .call('snapshot-remove', args)
            .catch((error: unknown) => explainMounted(context, target, error)),
        );
      }
    } finally {
      if (removed.length > 0)
        context.print(isSingle ? removed[0] : { removed }, removed.map(formatSnapshotRemoved));
    }
  });
}

/**
 * Returns each target once, by ID, so that a repeated name does not remove the bookmark as well.
 * @throws ControlError if a target does not exist or is held, before anything has been removed
 */
async function resolveRemovals(
  context: CommandContext,
  targets: readonly Target[],
): Promise<Target[]> {
  const resolved = new Map<string, Target>();
  for (const target of targets) {
    const { name, snapshot } = target;
    const { id, isHeld } = await findCheckpoint(context, target, 'remove');
    if (isHeld)
      throw snapshotError(`remove ${name}@${snapshot}`, name, {
        code: 'held',
        checkpoint: snapshot,
      });
    resolved.set(`${name}@${id}`, { name, snapshot: id });
  }
  return [...resolved.values()];
}

const HOLD_COMMANDS = {
  hold: {
    summary: 'protect a snapshot from removal',
    description: `
      Hold a snapshot, so that no command and no --keep option destroys it, even with --force. If
      clients fill the store, their writes fail.
    `,
  },
  release: {
    summary: 'allow a held snapshot to be removed again',
    description: 'Release a held snapshot. The next run with a --keep option may then remove it.',
  },
};

function addSnapshotHold(parent: Command, verb: keyof typeof HOLD_COMMANDS): void {
  const command = parent
    .command(verb)
    .summary(HOLD_COMMANDS[verb].summary)
    .description(reflow(HOLD_COMMANDS[verb].description))
    .argument('<NAME@SNAPSHOT>', 'the device, and the name or ID of the snapshot');
  withExample(command, `dmio snapshot ${verb} data@before-upgrade`);
  command.action(async (target: string) => {
    const context = new CommandContext(command);
    const isHeld = verb === 'hold';
    const report = await context.call('snapshot-hold', { ...parseTarget(target), isHeld });
    context.print(report, [
      `${isHeld ? 'held' : 'released'} snapshot ${report.name}@${report.snapshot.name}`,
    ]);
  });
}

interface RollbackOptions {
  abandon?: boolean;
  acceptDataLoss?: boolean;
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
    .option(
      '--accept-data-loss',
      'skip the parts of the snapshot that cannot be read, and list them',
    );
  withExample(command, 'dmio snapshot rollback data@before-upgrade');
  command.action(async (target: string, options: RollbackOptions) => {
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
      acceptDataLoss: options.acceptDataLoss,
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
function parseTarget(text: string): Target {
  const { device, snapshot } = splitSnapshotName(text);
  if (snapshot !== null && snapshot !== '') return { name: device, snapshot };
  throw new ControlError(
    'bad-argument',
    `expected NAME@SNAPSHOT, got ${JSON.stringify(text)}. To list the snapshots, run: dmio snapshot ls ${shellQuote(device)}`,
  );
}
