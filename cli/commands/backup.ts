// The `dmio backup` subcommands. A backup is a snapshot of a device, written to a directory as a raw
// image (cli/local/transfer).

import { statSync } from 'node:fs';
import { dirname, resolve } from 'node:path';
import type { Command } from 'commander';
import { fallBackOn, isSystemError } from '../../core/base/expected-errors.ts';
import { pickRetention } from '../../core/base/retention.ts';
import type { ClientStatus } from '../../core/control/clients.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import type { TransferStatus } from '../../core/control/transfers.ts';
import { CommandContext, parseSocketOption, withExample } from '../client/context.ts';
import { checkServedHere } from '../client/checkpoints.ts';
import { formatBackup, formatBackupList } from '../format/transfers.ts';
import { describeJob, isServedElsewhere, parseJobDevice } from './jobs.ts';
import { reportNewestBackup } from './newest-backup.ts';
import { addRetentionOptions, formatDryRun } from './snapshot-options.ts';
import {
  addTransferOptions,
  forgetTransfer,
  parseDurationOption,
  trackTransfer,
  withTransferProgress,
  type TransferCliOptions,
} from './transfer.ts';
import { syncFilesystems } from './snapshot.ts';

const EXAMPLE_IMAGE = '/backup/data/data-2026-03-01T020000.000Z.img';

interface BackupOptions extends TransferCliOptions {
  /** In seconds. */
  compareEvery?: number;
  acceptDataLoss?: boolean;
  ifActive?: boolean;
}

/** The options that stood for the verbs in 1.0.0-rc.2. */
interface VerbOptions {
  list?: string;
  hold?: string;
  release?: string;
}

/** Registers `dmio backup` and its subcommands. */
export function addBackup(program: Command): void {
  const backup = program
    .command('backup')
    .summary('back up a device in use to a directory, and list, hold or remove the backups')
    .description(
      reflow(`
        Manage the backups of a mirror. Each backup is a complete raw image in a directory. To check
        one, use "dmio verify". To get data back, use "dmio snapshot mount" or "dmio restore".

        "dmio backup NAME DIR" is short for "dmio backup create NAME DIR", unless NAME is one of the
        commands below. Only "create" needs the daemon.
      `),
    );
  withExample(backup, 'dmio backup create data /backup/data', 'dmio backup ls /backup/data');
  addBackupCreate(backup);
  addBackupLs(backup);
  addBackupRemove(backup);
  addBackupHold(backup, 'hold');
  addBackupHold(backup, 'release');
  addBackupWithoutVerb(backup);
}

function addBackupCreate(parent: Command): void {
  const command = parent
    .command('create')
    .summary('back up a device in use, incrementally')
    .description(
      reflow(`
        Take a snapshot of a mirror and write it to DIR as a complete sparse raw image, which any tool
        can mount or copy. After the first backup, only the changed blocks are read from the device. On
        a filesystem with reflinks, such as XFS or Btrfs, the images share their unchanged blocks.

        DIR cannot be on the device itself. To back up to another host, mount its filesystem.

        After a success, the --keep options remove the images that none of them keeps. Without them,
        all images stay. On a full disk, they first remove such images among the existing ones.

        An interrupted backup resumes at the next run. A failure never affects the kept images. If
        the device has no snapshot store, the command adds one, as "dmio snapshot create" does.

        Exit status: 0 on success. 13 means that the new image is complete, but that an earlier backup
        was found to be damaged or wrong.
      `),
    )
    .argument('<NAME|NAME@SNAPSHOT>', 'the device, or an existing snapshot of it', parseJobDevice)
    .argument(
      '<DIR>',
      'a directory for this device alone, created if necessary',
      parseSocketOption,
    );
  addCreateOptions(command);
  withExample(
    command,
    'dmio backup create data /backup/data --keep-daily 14 --keep-monthly 6',
    'dmio backup create data /backup/data --compare --bandwidth-limit 100M',
  );
  command.action((target: string, directory: string, options: BackupOptions) =>
    runBackup(command, target, directory, options),
  );
}

function addCreateOptions(command: Command): void {
  addRetentionOptions(command, 'backups');
  addTransferOptions(command)
    .option(
      '--accept-data-loss',
      'skip and list corrupt or unreadable ranges, and mark the image as incomplete',
    )
    .option(
      '--compare-every <TIME>',
      'act like --compare if the last comparison is at least this old, such as 30d',
      parseDurationOption,
    )
    .option('--if-active', 'do nothing if another host serves the device, as on a forwarding host');
}

/** Registers the hidden default command, which accepts the command lines of 1.0.0-rc.2. */
function addBackupWithoutVerb(parent: Command): void {
  const command = parent
    .command('without-verb', { hidden: true, isDefault: true })
    .description('create a backup, or act on --list, --hold or --release')
    .argument('[NAME|NAME@SNAPSHOT]', 'as for "create"', parseJobDevice)
    .argument('[DIR]', 'as for "create"', parseSocketOption)
    .option('--list <DIR>', 'the same as "ls"', parseSocketOption)
    .option('--hold <IMAGE>', 'the same as "hold"', parseSocketOption)
    .option('--release <IMAGE>', 'the same as "release"', parseSocketOption);
  addCreateOptions(command);
  command.action(
    (
      target: string | undefined,
      directory: string | undefined,
      options: BackupOptions & VerbOptions,
    ) => {
      const context = new CommandContext(command);
      const { list, hold, release } = options;
      const path = list ?? hold ?? release;
      if (path === undefined) {
        if (target !== undefined && directory !== undefined)
          return runBackup(command, target, directory, options);
        if (command.args.length + Object.keys(options).length === 0) parent.help({ error: true });
        return command.error(
          `error: missing required argument '${target === undefined ? 'NAME' : 'DIR'}'`,
          {
            code: 'commander.missingArgument',
          },
        );
      }
      if (target !== undefined || Object.keys(options).length > 1)
        command.error('error: --list, --hold and --release take no other arguments or options');
      if (list !== undefined) return listBackups(context, resolve(path));
      return setHold(context, resolve(path), hold !== undefined);
    },
  );
}

function addBackupLs(parent: Command): void {
  const command = parent
    .command('ls')
    .summary('list the backups in a directory')
    .description(
      reflow(`
        List the images with the local time of their content, oldest first. STATE says whether an image
        is held, was found to be damaged, has been modified since the backup, or is incomplete. The
        command reads no data, so only "dmio verify" shows that an image is intact.
      `),
    )
    .argument('<DIR>', 'the backup directory', parseSocketOption);
  withExample(command, 'dmio backup ls /backup/data');
  command.action((directory: string) =>
    listBackups(new CommandContext(command), resolve(directory)),
  );
}

function addBackupRemove(parent: Command): void {
  const command = parent
    .command('remove')
    .summary('delete backups')
    .description(
      reflow(`
        Delete images together with their checksums and manifests. No image depends on another. Nothing
        is removed if one of the images is held or does not exist, or while a backup is writing to
        their directory.
      `),
    )
    .argument('<IMAGE...>', 'images in one backup directory');
  withExample(command, `dmio backup remove ${EXAMPLE_IMAGE}`);
  command.action(async (images: string[]) => {
    const context = new CommandContext(command);
    const { removeBackups } = await import('../local/transfer/remove.ts');
    const removed: string[] = [];
    const warnings: string[] = [];
    try {
      const paths = images.map((image) => resolve(image));
      warnings.push(...(await removeBackups(paths, (path) => removed.push(path))));
    } finally {
      const lines = removed.map((path) => `removed ${path}`);
      if (removed.length > 0) context.print({ removed, warnings }, lines);
      if (removed[0] !== undefined) await reportNewestBackup(context, dirname(removed[0]), true);
    }
    context.printWarnings(warnings);
  });
}

const HOLD_COMMANDS = {
  hold: {
    summary: 'protect a backup from removal',
    description:
      'Hold an image, so that neither "dmio backup remove" nor a --keep option removes it.',
  },
  release: {
    summary: 'allow a held backup to be removed again',
    description: 'Release a held image. The next run with a --keep option may then remove it.',
  },
};

function addBackupHold(parent: Command, verb: keyof typeof HOLD_COMMANDS): void {
  const command = parent
    .command(verb)
    .summary(HOLD_COMMANDS[verb].summary)
    .description(HOLD_COMMANDS[verb].description)
    .argument('<IMAGE>', 'the path of the image', parseSocketOption);
  withExample(command, `dmio backup ${verb} ${EXAMPLE_IMAGE}`);
  command.action((image: string) =>
    setHold(new CommandContext(command), resolve(image), verb === 'hold'),
  );
}

async function listBackups(context: CommandContext, directory: string): Promise<void> {
  const catalog = await import('../local/transfer/catalog.ts');
  const warnings: string[] = [];
  const backups = await catalog.listBackups(directory, (warning) => warnings.push(warning));
  context.print({ directory, backups, warnings }, formatBackupList(directory, backups));
  context.printWarnings(warnings);
}

async function setHold(context: CommandContext, path: string, isHeld: boolean): Promise<void> {
  const catalog = await import('../local/transfer/catalog.ts');
  const backup = await catalog.setHold(path, isHeld);
  context.print(backup, [`${isHeld ? 'held' : 'released'} ${backup.image}`]);
}

async function runBackup(
  command: Command,
  target: string,
  typed: string,
  options: BackupOptions,
): Promise<void> {
  const context = new CommandContext(command);
  const directory = resolve(typed);
  const { device: name, snapshot } = splitSnapshotName(target);
  const job = { ...describeJob(command, [name, directory]), maxAgeSeconds: options.maxAge };
  const tracked = { name, kind: 'backup', peer: directory, ...job } as const;
  if (options.ifActive === true && (await isServedElsewhere(context, name))) {
    context.print({ name, image: null }, [
      `this host does not serve ${name}, so no backup was made`,
    ]);
    return;
  }
  if (options.forget === true) return forgetTransfer(context, tracked);
  if (options.dryRun === true) return previewBackup(context, target, typed, options);
  const { backUp } = await import('../local/transfer/backup.ts');
  const warnings: string[] = [];
  await trackTransfer(context, tracked, async (tracker) => {
    const mountPoint = await checkDestination(context, name, typed);
    const daemon = context.connect();
    const progress = { hasStarted: false };
    const onStart = async (): Promise<void> => {
      progress.hasStarted = true;
      await tracker.started();
      if (snapshot === null) warnings.push(...(await syncFilesystems(context, name)));
    };
    const { report, damage } = await withTransferProgress(context, name, (onProgress) =>
      backUp(daemon, {
        name,
        snapshot,
        directory,
        ...pickRetention(options),
        acceptDataLoss: options.acceptDataLoss,
        compare: options.compare,
        compareEverySeconds: options.compareEvery,
        bytesPerSecond: options.bandwidthLimit,
        onStart,
        onWarning: (warning) => warnings.push(warning),
        onProgress,
      }),
    )
      .catch(async (error: unknown) => {
        // This run, or a check while the daemon was stopped, may have found the previous image damaged.
        if (progress.hasStarted) await reportNewestBackup(context, directory);
        throw error;
      })
      .finally(() => daemon.close());
    context.print({ ...report, warnings }, formatBackup({ ...report, warnings }));
    context.printWarnings(warnings);
    await tracker.finished(report, mountPoint);
    if (damage !== null) throw damage;
  });
}

async function previewBackup(
  context: CommandContext,
  target: string,
  typed: string,
  options: BackupOptions,
): Promise<void> {
  const { device: name, snapshot } = splitSnapshotName(target);
  const transfer = await import('../local/transfer/backup.ts');
  await checkDestination(context, name, typed);
  const warnings: string[] = [];
  const removed = await transfer.previewBackup(context, {
    name,
    snapshot,
    directory: resolve(typed),
    ...pickRetention(options),
    onStart: () => Promise.resolve(),
    onWarning: (warning) => warnings.push(warning),
    onProgress: undefined,
  });
  context.print({ name, dryRun: true, removed, warnings }, formatDryRun(removed));
  context.printWarnings(warnings);
}

/**
 * Refuses a backup that this host cannot make, or that would not be one. Returns the mount point of the directory.
 * @param typed the directory as the user has typed it
 */
async function checkDestination(
  context: CommandContext,
  name: string,
  typed: string,
): Promise<string> {
  const { checkIsLocalPath, checkNotOnDevice } = await import('../local/transfer/destination.ts');
  const directory = resolve(typed);
  checkIsLocalPath(name, typed);
  await checkServedHere(context, name, `cannot back up ${name}`);
  const [device] = (await context.call('status', { name, waitForStart: true })).devices;
  const { devices } = await context.call('status', {});
  await checkNotOnDevice(
    name,
    { devices, clients: await listClients(context, devices) },
    directory,
  );
  return checkMounted(name, directory, device?.transfers ?? []);
}

/** Returns the clients of the devices that this host serves. A device that has just been removed has none. */
async function listClients(
  context: CommandContext,
  devices: readonly DeviceStatus[],
): Promise<ClientStatus[]> {
  const clients: ClientStatus[] = [];
  for (const { name } of devices.filter(
    ({ connections, role }) => connections > 0 && role !== 'forward',
  )) {
    const report = await context.call('clients', { name }).catch(fallBackOn(isControlError, null));
    clients.push(...(report?.clients ?? []));
  }
  return clients;
}

/**
 * Returns the mount point of the directory, and refuses to go on if the filesystem of the previous
 * backup has been unmounted. The backup would otherwise fill the filesystem underneath, which may
 * hold the legs, and would report success. Another disk at the same mount point is accepted.
 */
function checkMounted(
  name: string,
  directory: string,
  transfers: readonly TransferStatus[],
): string {
  const expected = transfers.find(({ peer }) => peer === directory)?.mountPoint ?? '/';
  const mountPoint = findMountPoint(directory);
  // Both paths are prefixes of `directory`, so the shorter one is the filesystem underneath.
  if (mountPoint.length >= expected.length) return mountPoint;
  throw new ControlError(
    'io',
    `cannot back up ${name} to ${directory}: the previous backup went to a filesystem at ${expected}, ` +
      'which is not mounted. Mount it, and repeat the command. If the directory is no longer on a ' +
      `separate filesystem, first run: dmio backup create ${shellQuote(name)} ${shellQuote(directory)} --forget`,
  );
}

function findMountPoint(path: string): string {
  const parent = dirname(path);
  if (parent === path) return path;
  try {
    if (statSync(path).dev !== statSync(parent).dev) return path;
  } catch (error) {
    // A missing directory will be created in its parent. The backup reports any other error.
    if (!isSystemError(error)) throw error;
  }
  return findMountPoint(parent);
}
