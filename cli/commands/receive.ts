/*
 * `dmio restore` and `dmio replicate`, the two commands that overwrite a device: one from a backup
 * image, the other from a snapshot of another dmiod. The work is done in cli/local/transfer.
 */

import { resolve } from 'node:path';
import { Option, type Command } from 'commander';
import { fallBackOn, ignore } from '../../core/base/expected-errors.ts';
import { pickRetention } from '../../core/base/retention.ts';
import { formatBytes } from '../../core/base/units.ts';
import {
  ControlError,
  forwardedError,
  isControlError,
  getErrorMessage,
} from '../../core/control/error.ts';
import { toLegDeviceName } from '../../core/control/leg-name.ts';
import { reflow } from '../../core/control/reflow.ts';
import {
  chooseStoreBytes,
  chooseThinStoreBytes,
  type ByteRange,
} from '../../core/control/snapshots.ts';
import {
  REPLICA_LABEL,
  type DeviceSettings,
  type ReplicationReport,
} from '../../core/control/transfers.ts';
import { deleteLegPath } from '../../daemon/host/files/leg-path.ts';
import {
  collectLegsOption,
  CommandContext,
  parseSocketOption,
  resolveLegPath,
  withExample,
} from '../client/context.ts';
import { formatReplication, formatRestore } from '../format/transfers.ts';
import {
  addRetentionOptions,
  addStoreFlags,
  formatDryRun,
  toStoreArgs,
  type StoreFlags,
} from './snapshot-options.ts';
import {
  addTransferOptions,
  forgetTransfer,
  parseBandwidthOption,
  trackTransfer,
  withTransferProgress,
  type TransferCliOptions,
} from './transfer.ts';
import { describeJob, isServedElsewhere, parseJobDevice } from './jobs.ts';
import { reportNewestBeside } from './newest-backup.ts';

interface ReceiveOptions extends StoreFlags, TransferCliOptions {
  mirror?: string[];
  on?: string[];
  force?: boolean;
  acceptDataLoss?: boolean;
  ifActive?: boolean;
}

interface NewContent {
  readonly sizeBytes: number;
  readonly settings: DeviceSettings;
  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]>;
}

/** Registers `dmio restore`. */
export function addRestore(program: Command): void {
  const command = program
    .command('restore')
    .summary('replace the content of a device with a backup, or create the device from it')
    .description(
      reflow(`
        Verify a backup image, and write the blocks that differ to the mirror NAME. The device must be
        detached and have no clients. Its present content is kept as a snapshot, so that "dmio snapshot
        rollback" can undo the restore. A device that is smaller than the image is grown.

        Clients never see a partial restore. After an interruption, the device stays closed until you
        repeat the command or roll back.

        Exit status: 0 on success. 13 means that the image is damaged or incomplete. With
        --accept-data-loss, the rest of the image has then been restored.
      `),
    )
    .argument('<IMAGE>', 'an image that "dmio backup" has written', parseSocketOption)
    .argument('<NAME>', 'the device to overwrite or create');
  addCreationFlags(command)
    .option(
      '--force',
      'overwrite the device even if that drops the snapshots that dmiod has taken itself; with --mirror, overwrite used legs',
    )
    .option(
      '--accept-data-loss',
      'skip and list the ranges of the image that are corrupt, unreadable, cut off or were never backed up, where the device keeps its content',
    )
    .option('--bandwidth-limit <SIZE>', 'read at most SIZE per second', parseBandwidthOption);
  withExample(
    command,
    'dmio restore /backup/data/data-2026-05-04T020000.000Z.img data',
    'dmio restore /backup/data/data-2026-05-04T020000.000Z.img data --mirror /dev/sdb /dev/sdc',
  );
  command.action((image: string, name: string, options: ReceiveOptions) => {
    checkCreationFlags(command, options);
    return runRestore(new CommandContext(command), resolve(image), name, options);
  });
}

/** Registers `dmio replicate`. */
export function addReplicate(program: Command): void {
  const command = program
    .command('replicate')
    .summary('update a local replica from the snapshots of another dmiod')
    .description(
      reflow(`
        Copy the newest snapshot of the device at URI to the local mirror NAME, where it also becomes a
        snapshot. After the first run, only the changed blocks are transferred. The command needs only
        read access, so the source must take its own snapshots. The replica grows with the source.

        The replica is closed to clients during a transfer, but its earlier snapshots remain readable.
        The source can never change them. An interrupted transfer resumes at the next run. A warning
        says if the source has been written since the snapshot. To fail over, just use the replica. To
        fail back, run this command on the original host with --force.

        Exit status: 0 on success. 5 means that the device is in use or holds other data. 13 means that
        --compare found differences.
      `),
    )
    .argument('<URI>', 'the source, such as nbds://HOST/DEVICE or nbds://HOST/DEVICE@SNAPSHOT')
    .argument('<NAME>', 'the device to update or create')
    .option(
      '--force',
      'overwrite data that did not come from the source, after taking a snapshot of it; ' +
        'with --mirror, overwrite used legs',
    )
    .option('--accept-data-loss', 'skip and list what the source cannot read');
  addRetentionOptions(command, 'received snapshots');
  addTransferOptions(addCreationFlags(command)).option(
    '--if-active',
    'do nothing if another host serves the device, as on a forwarding host',
  );
  withExample(
    command,
    'dmio replicate nbds://primary.example.org/data copy --mirror /srv/a.img /srv/b.img',
    'dmio replicate nbds://primary.example.org/data copy --keep 48 --bandwidth-limit 10M',
  );
  command.action((uri: string, name: string, options: ReceiveOptions) => {
    checkCreationFlags(command, options);
    return runReplicate(command, uri, parseJobDevice(name), options);
  });
}

function addCreationFlags(command: Command): Command {
  const help = 'if the device does not exist, create it on these legs, like the source';
  command.option('--mirror <LEG...>', help, collectLegsOption);
  const onHelp =
    'if the device does not exist, create it as a volume on these peers, as "dmio create --on" does';
  command.addOption(
    new Option('--on <HOST...>', onHelp).argParser(collectLegsOption).conflicts('mirror'),
  );
  addStoreFlags(
    command,
    'with --mirror or --on, the size of the snapshot store (default: up to 20% of the size)',
  );
  return command;
}

function checkCreationFlags(command: Command, options: ReceiveOptions): void {
  if (
    (options.mirror ?? options.on) === undefined &&
    (options.snapshotSpace ?? options.snapshotLimit ?? options.chunkSize) !== undefined
  )
    command.error(
      'error: --snapshot-space, --snapshot-limit and --chunk-size require --mirror or --on',
    );
}

async function runRestore(
  context: CommandContext,
  path: string,
  name: string,
  options: ReceiveOptions,
): Promise<void> {
  const startMs = Date.now();
  const { withImage } = await import('../local/transfer/catalog.ts');
  const { checkImage, restore } = await import('../local/transfer/restore.ts');
  const onWarning = (warning: string): void => context.printWarnings([warning]);
  const daemon = context.connect();
  await withImage(path, { acceptsWrongSize: options.acceptDataLoss, onWarning }, async (image) => {
    const created = await mustCreateDevice(context, name, options);
    const request: Parameters<typeof restore>[2] = {
      name,
      force: options.force === true,
      acceptDataLoss: options.acceptDataLoss === true,
      isNew: created,
      bytesPerSecond: options.bandwidthLimit,
      runPass: (pass, action) => withTransferProgress(context, `${name}: ${pass}`, action),
    };
    const checkedBytes = created ? await checkImage(image, request) : 0;
    const receive = () => restore(daemon, image, request);
    const result = await (created
      ? withNewDevice(context, name, image, options, receive)
      : receive());
    const readBytes = checkedBytes + result.readBytes;
    const report = { ...result, readBytes, created, durationMs: Date.now() - startMs };
    context.print(report, formatRestore(report));
    context.printWarnings(report.warnings);
    if (report.unreadable.totalBytes > 0) {
      const message = `${name} was restored only in part, because ${path} is damaged or incomplete`;
      throw new ControlError(
        'bad-image',
        `${message}. Check its filesystem, or restore another image`,
      );
    }
  })
    .catch(async (error: unknown) => {
      if (isControlError(error) && error.code === 'bad-image')
        await reportNewestBeside(context, path);
      throw error;
    })
    .finally(() => daemon.close());
}

async function runReplicate(
  command: Command,
  uriText: string,
  name: string,
  options: ReceiveOptions,
): Promise<void> {
  const context = new CommandContext(command);
  const peer = toPeer(uriText);
  const job = {
    ...describeJob(command, [toDeviceUri(uriText), name]),
    maxAgeSeconds: options.maxAge,
  };
  const tracked = { name, kind: 'replication', peer, ...job } as const;
  if (options.ifActive === true && (await isServedElsewhere(context, name))) {
    const skipped = `this host does not serve ${name}, so nothing was replicated`;
    context.print({ name, snapshot: null }, [skipped]);
    return;
  }
  if (options.forget === true) return forgetTransfer(context, tracked);
  if (options.dryRun === true) return previewReplicate(context, uriText, name, options);
  const startMs = Date.now();
  const { NbdSource, parseSourceUri } = await import('../local/transfer/nbd-source.ts');
  const { replicate } = await import('../local/transfer/replicate.ts');
  await trackTransfer(context, tracked, async (tracker) => {
    const uri = parseSourceUri(uriText);
    const source = await NbdSource.find(uri, await listSourceHosts(context, name, peer));
    const daemon = context.connect();
    try {
      const created = await mustCreateDevice(context, name, options);
      const receive = () =>
        withTransferProgress(context, name, (onProgress) =>
          replicate(daemon, source, {
            name,
            force: options.force === true,
            acceptDataLoss: options.acceptDataLoss === true,
            isNew: created,
            ...pickRetention(options),
            compare: options.compare,
            bytesPerSecond: options.bandwidthLimit,
            onAccepted: () => tracker.started(source.hosts),
            onProgress,
          }),
        );
      const result = await (created
        ? withNewDevice(context, name, source, options, receive)
        : receive());
      const report = { ...result, created, durationMs: Date.now() - startMs };
      context.print(report, formatReplication(report));
      context.printWarnings(report.warnings);
      // An unchanged source skips its scheduled snapshots, which must not make the replica overdue. A source
      // that is itself a replica may be unchanged only because its own replication has stopped.
      const isCurrent = report.newerBytes === 0 && source.checkpoint.label !== REPLICA_LABEL;
      const timeMs = isCurrent ? source.openedMs : report.snapshot.timeMs;
      await tracker.finished({ ...report, snapshot: { ...report.snapshot, timeMs } });
      if (report.mismatchedBytes > 0) throw mismatchError(report);
    } finally {
      daemon.close();
      source.close();
    }
  });
}

async function previewReplicate(
  context: CommandContext,
  uriText: string,
  name: string,
  options: ReceiveOptions,
): Promise<void> {
  const { NbdSource, parseSourceUri } = await import('../local/transfer/nbd-source.ts');
  const { previewReplication } = await import('../local/transfer/replicate.ts');
  const hosts = await listSourceHosts(context, name, toPeer(uriText));
  const source = await NbdSource.find(parseSourceUri(uriText), hosts);
  const daemon = context.connect();
  try {
    const removed = (await mustCreateDevice(context, name, options))
      ? []
      : await previewReplication(daemon, source, {
          ...options,
          name,
          force: options.force === true,
        });
    const lines = formatDryRun(removed.map((old) => `snapshot ${name}@${old}`));
    context.print({ name, dryRun: true, removed }, lines);
  } finally {
    daemon.close();
    source.close();
  }
}

/** Returns the hosts of the source that an earlier run has recorded. */
async function listSourceHosts(
  context: CommandContext,
  name: string,
  peer: string,
): Promise<readonly string[]> {
  // The device may not exist yet, and later steps report any other failure.
  const report = await context.call('status', { name }).catch(fallBackOn(isControlError, null));
  return report?.devices[0]?.transfers.find((one) => one.peer === peer)?.sourceHosts ?? [];
}

/** Returns the URI without its snapshot. */
function toDeviceUri(uri: string): string {
  return uri.replace(/^([^?]*?\/\/[^/?]*\/[^?]*?)(@|%40)[^?]*/, '$1');
}

/**
 * Returns the URI without its snapshot and its connection options, so that the status shows one
 * transfer for each source device.
 */
export function toPeer(uri: string): string {
  const [device = '', query = ''] = toDeviceUri(uri).split('?');
  const socket = query.split('&').find((parameter) => parameter.startsWith('socket='));
  return socket === undefined ? device : `${device}?${socket}`;
}

/**
 * Returns true if `--mirror` or `--on` was given and the device does not exist. An existing device must have
 * those legs, so that the same command can resume a transfer but cannot overwrite another device
 * that happens to have the name.
 */
async function mustCreateDevice(
  context: CommandContext,
  name: string,
  options: ReceiveOptions,
): Promise<boolean> {
  const toPeerLeg = (place: string): string =>
    `peer://${place.includes('/') ? place : `${place}/${toLegDeviceName(name)}`}`;
  const mirror = options.on?.map(toPeerLeg) ?? options.mirror?.map(resolveLegPath);
  const report = await context.call('status', { name }).catch(fallBackOn(['no-device'], null));
  const existing = report?.devices[0];
  if (existing?.forward !== undefined)
    throw forwardedError(`cannot overwrite ${name}`, name, existing.forward.host);
  if (existing !== undefined) {
    if ((mirror ?? []).every((path) => existing.legs.some(({ leg }) => leg === path))) {
      // An interrupted creation can leave a host without its forwarder. A host that is down is no obstacle.
      if (options.on !== undefined && options.dryRun !== true)
        await context
          .call('create', { name, on: options.on, sizeBytes: existing.sizeBytes ?? undefined })
          .catch(ignore(isControlError));
      return false;
    }
    const remedy = `Choose another name, or omit ${options.on ? '--on' : '--mirror'} to overwrite that device`;
    throw new ControlError('exists', `device ${name} already exists with other legs. ${remedy}`);
  }
  if (mirror !== undefined) return true;
  const remedy = 'To create it, repeat the command with --mirror LEG LEG';
  throw new ControlError('no-device', `device ${name} does not exist. ${remedy}`);
}

/**
 * Creates the device and runs `receive`, unless the data cannot fit. If the space runs out anyway,
 * removes the device and its new leg files. After any other failure, the transfer can be resumed.
 */
async function withNewDevice<T>(
  context: CommandContext,
  name: string,
  source: NewContent,
  options: ReceiveOptions,
  receive: () => Promise<T>,
): Promise<T> {
  const { sizeBytes, settings } = source;
  const { on } = options;
  const mirror = options.mirror?.map(resolveLegPath) ?? [];
  const { areLocalFiles, checkLegSpace } = await import('../local/transfer/leg-space.ts');
  const areFiles = on?.every((place) => !place.includes('/')) ?? (await areLocalFiles(mirror));
  const snapshotSpace = areFiles ? chooseThinStoreBytes(sizeBytes, 0) : chooseStoreBytes(sizeBytes);
  const defaults = { snapshotSpace, snapshotLimit: sizeBytes };
  const store = toStoreArgs(
    options.snapshotSpace === undefined ? { ...defaults, ...options } : options,
  );
  const storeBytes =
    store.snapshotSpaceBytes ?? chooseStoreBytes(sizeBytes, store.snapshotSpacePercent);
  await checkLegSpace(name, mirror, source, storeBytes);
  // A volume with another policy could not move, whatever suited the source.
  const safety = { ...settings.options, ...(on && ({ onPeerLoss: 'wait-for-fence' } as const)) };
  const { createdLegs, warnings = [] } = await context.call('create', {
    name,
    ...(on === undefined ? { mirror } : { on }),
    sizeBytes,
    force: options.force,
    ...settings,
    options: safety,
    ...store,
  });
  context.printWarnings(warnings.map((warning) => warning.replace(/^warning: /, '')));
  try {
    return await receive();
  } catch (error) {
    if (!(error instanceof ControlError) || error.code !== 'no-space') throw error;
    await context.call('remove', { name, force: true, deleteLegs: on !== undefined });
    // The daemon's files may be out of this user's reach.
    for (const leg of createdLegs)
      await deleteLegPath(leg).catch((failure: unknown) =>
        context.printWarnings([`cannot delete ${leg}: ${getErrorMessage(failure)}`]),
      );
    throw new ControlError(
      'no-space',
      `cannot fill the new device ${name}: its legs ran out of space, so the device has been removed. ` +
        'Free some space or choose other legs, and repeat the command',
    );
  }
}

function mismatchError({ name, mismatchedBytes, writtenBytes }: ReplicationReport): ControlError {
  const remedy =
    writtenBytes > 0
      ? 'The new snapshot has been repaired, but older ones may be wrong'
      : 'A received snapshot is never changed, so take a new one on the source and repeat the command';
  return new ControlError(
    'untracked-change',
    `${formatBytes(mismatchedBytes)} of ${name} differed from the source although no change was tracked. ` +
      `${remedy}. Check the disks of both hosts, and whether another program writes to their legs`,
  );
}
