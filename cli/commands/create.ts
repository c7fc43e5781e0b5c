// `dmio create` asks the daemon to create a mirror, a linear device or a forwarder.

import { existsSync, statfsSync, statSync } from 'node:fs';
import { dirname } from 'node:path';
import { Option, type Command } from 'commander';
import { isSystemError } from '../../core/base/expected-errors.ts';
import { BLOCK_SIZES } from '../../core/control/transfers.ts';
import { formatBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { validateLegCount } from '../../core/control/leg-name.ts';
import type { CreateReport } from '../../core/control/status.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { reflow } from '../../core/control/reflow.ts';
import {
  resolveLegPath,
  CommandContext,
  DEFAULT_CONTROL_SOCKET,
  collectLegsOption,
  createEpochOption,
  withExample,
  withShortHelp,
  parseLegOption,
} from '../client/context.ts';
import { SENDMAIL } from '../monitor/channels.ts';
import {
  addLayoutFlags,
  addOptionFlags,
  readOptionFlags,
  toLayoutArgs,
  type LayoutFlags,
} from './device-options.ts';
import { addStoreFlags, toStoreArgs, type StoreFlags } from './snapshot-options.ts';
import { toSpace } from '../../daemon/host/os/space.ts';

const SNAPSHOT_SPACE_HELP = `
  space on each leg for snapshots, as a size or as N% of the device (default: 20% on disks and remote
  legs, except with --from; leg files grow with the first snapshot)
`;

interface CreateOptions extends LayoutFlags, StoreFlags {
  /** The legs. If only one value was given, it is a comma-separated list of legs. */
  mirror?: string[];
  linear?: string;
  forward?: string;
  on?: string[];
  from?: string;
  shrink?: boolean;
  force?: boolean;
  epoch?: number;
  sectorSize?: string;
}

const ON_HELP = reflow(`
  create a mirror with a leg on each of these peers, and make it available on all of them; HOST/DEVICE
  uses a disk that the host exports with --linear instead of a new file. Implies
  --on-peer-loss wait-for-fence
`);

const SHORT_DESCRIPTION = reflow(`
  Create a device and export it over NBD. A LEG is a file, a disk or an NBD export (nbd://HOST/NAME). A
  new mirror reads as zeros unless you use --from.
`);

const COMMON_OPTIONS = {
  '--mirror': 'create a RAID 1 mirror of 1 to 64 legs',
  '--from': 'keep the data of this leg, and copy it to the others',
  '--on': 'create a mirror with a leg on each of these peers',
  '--linear': 'export a single leg without mirroring',
  '--size': 'device size, such as 20G; creates missing leg files',
  '--snapshot-space': 'space for snapshots, such as 10G or 20%',
  '--no-exclusive': 'admit several writers, for a cluster filesystem',
  '--force': 'overwrite legs that contain data',
};

/**
 * Registers `dmio create`, which requires exactly one of `--mirror`, `--on`, `--linear` and `--forward`. The command
 * prints the leg files that were created, the device's size and NBD URI, and a warning if the new
 * files could outgrow their filesystem.
 */
export function addCreate(program: Command): void {
  const command = program
    .command('create')
    .summary('create a mirror or another device and export it over NBD')
    .description(
      reflow(`
        Create a device and export it over NBD. Use --mirror for a RAID 1 mirror, or --linear to
        export a single leg with the data that it holds. The daemon records the device in its state directory and starts it
        again after a restart.

        A new mirror reads as zeros. Large disks are zeroed in the background while the mirror is in use;
        --assume-clean skips that for new disks. To start a mirror that already exists, use "dmio
        assemble" instead. A mirror with one leg is degraded until "dmio leg add" gives it another.

        To mirror existing data, unmount it and name its leg with --from. That leg becomes leg 0, and
        the mirror keeps its data and sector size. An image file grows to hold the metadata. On a disk,
        the mirror needs 1 MiB and about 0.1% at the end, and the command explains how to free that space if
        necessary. Other leg files that do not exist are created.

        A disk that keeps no data gets a label, and its data starts at 1 MiB, so that other programs
        cannot mount it by accident.

        With --forward, the device passes its clients' requests to a mirror that another host serves, so
        that a virtual machine can migrate between the hosts. "dmio move" later moves the mirror here.

        A LEG is a file, a block device or an NBD export (nbd://HOST[:PORT]/NAME or
        nbd+unix:///NAME?socket=PATH). A SIZE is in bytes
        unless it has a suffix: K, M, G and T (or KiB, MiB, GiB and TiB) are powers of 1024, and s means
        512-byte sectors. With --size, leg files that do not exist are created.
      `),
    )
    .argument('<NAME>', 'name of the new device, also used as its NBD export name')
    .option('--mirror <LEG...>', 'create a mirror of 1 to 64 legs', collectLegsOption)
    .option(
      '--from <LEG>',
      'keep the data and the snapshots of this leg, and copy them to the other legs',
    )
    .option(
      '--shrink',
      'with --from, run e2fsck and resize2fs if an ext2/3/4 filesystem does not fit; make a backup first, because resize2fs must not be interrupted',
    )
    .option(
      '--linear <LEG>',
      'export a single file, block device or NBD export without mirroring',
      parseLegOption,
    )
    .option('--on <HOST...>', ON_HELP, collectLegsOption)
    .option(
      '--forward <HOST>',
      'forward clients to the mirror of the same name that this peer serves',
    );
  addLayoutFlags(command.addOption(createSectorSizeOption()));
  addStoreFlags(command, SNAPSHOT_SPACE_HELP);
  addOptionFlags(command);
  command.addOption(createEpochOption());
  command.option('--force', 'overwrite data on all legs but --from; never overwrites a mirror');
  withExample(
    command,
    'dmio create data --mirror /srv/a.img /srv/b.img --size 1GiB',
    'dmio create data --mirror /dev/sdb /dev/sdc --from /dev/sdb',
    'dmio create disk --linear /srv/a.img',
  );
  withShortHelp(command, SHORT_DESCRIPTION, COMMON_OPTIONS);
  command.action(async (name: string, options: CreateOptions) => {
    const kinds = [options.mirror, options.linear, options.forward, options.on];
    if (kinds.filter((kind) => kind !== undefined).length !== 1) {
      command.error(
        'error: specify either --mirror LEG LEG... or --linear LEG or --forward HOST or --on HOST...',
      );
    }
    if (options.shrink === true && options.from === undefined)
      command.error('error: --shrink requires --from LEG');
    await create(new CommandContext(command), name, options);
  });
}

function createSectorSizeOption(): Option {
  const help =
    'logical sector size of a new mirror, for data that will be copied to it (default: from the legs)';
  return new Option('--sector-size <BYTES>', help)
    .choices(BLOCK_SIZES.map(String))
    .conflicts(['from', 'linear', 'forward', 'readOnly']);
}

async function create(
  context: CommandContext,
  name: string,
  options: CreateOptions,
): Promise<void> {
  const { force, shrink } = options;
  const mirror = splitLegList(options.mirror)?.map(resolveLegPath);
  // Check the number of legs here, so that this usage error is reported even if the daemon is not
  // running.
  const countError = mirror === undefined ? undefined : validateLegCount(mirror.length);
  if (countError !== undefined) throw new ControlError('bad-argument', countError);
  const args = {
    name,
    force,
    epoch: options.epoch,
    blockBytes: BLOCK_SIZES.find((bytes) => String(bytes) === options.sectorSize),
    ...toLayoutArgs(options),
    ...toStoreArgs(options),
    options: readOptionFlags(options),
    mirror,
    linear: options.linear === undefined ? undefined : resolveLegPath(options.linear),
    forward: options.forward,
    on: options.on,
    from: options.from === undefined ? undefined : resolveLegPath(options.from),
  };
  const lines: string[] = [];
  const report = await context.call('create', args).catch(async (error: unknown) => {
    // The daemon checks the size after the content of the other legs, so a wrong leg does not cause
    // a needless shrink.
    const refusal = error instanceof ControlError ? error.refusal : undefined;
    if (shrink !== true || refusal?.code !== 'filesystem-too-large') throw error;
    const { shrinkFilesystem } = await import('../local/tools/shrink.ts');
    shrinkFilesystem(refusal.leg, refusal.sizeBytes);
    lines.push(`shrank the filesystem on ${refusal.leg} to ${formatBytes(refusal.sizeBytes)}`);
    return context.call('create', args);
  });
  lines.push(...report.createdLegs.map((leg) => `created ${leg}`));
  lines.push(`${report.name}  ${formatBytes(report.sizeBytes)}  ${report.uri ?? 'no URI'}`);
  if (mirror?.length === 1) {
    const add = `dmio leg add ${shellQuote(name)} LEG`;
    lines.push(`${name} is DEGRADED: it has only one leg. To add a leg, run: ${add}`);
  }
  const { describeSharedDisks } = await import('../local/tools/disks.ts');
  const warnings = [
    ...(report.warnings ?? []),
    ...describeSharedDisks(mirror ?? []).map((text) => `warning: ${text}`),
    ...formatFreeSpaceWarnings(report),
    ...formatSnapshotHint(mirror ?? [], options),
    ...(await formatAlertWarning(context)),
  ];
  context.print({ ...report, ...(warnings.length > 0 && { warnings }) }, [...lines, ...warnings]);
}

/** Returns a warning if alerts may reach nobody. The service watches only the daemon with the default socket. */
async function formatAlertWarning({ control }: CommandContext): Promise<string[]> {
  if (control !== DEFAULT_CONTROL_SOCKET) return [];
  const { checkMonitor } = await import('../local/monitor/check.ts');
  const { finding, remedy } = await checkMonitor(SENDMAIL);
  return remedy === null ? [] : [`warning: ${finding}. To change that, ${remedy}`];
}

function splitLegList(legs: string[] | undefined): string[] | undefined {
  const [first = ''] = legs ?? [];
  return legs?.length === 1 && !existsSync(first) ? first.split(',') : legs;
}

function formatSnapshotHint(legs: readonly string[], options: CreateOptions): string[] {
  const { size, snapshotSpace, from } = options;
  const fillsLegs = size === undefined && snapshotSpace === undefined;
  if (!fillsLegs || from === undefined) return [];
  if (!legs.some((leg) => resolveLegPath(leg).startsWith('/dev/'))) return [];
  return [
    'note: the disks have no space left for snapshots. To reserve some, create the device with --snapshot-space SIZE',
  ];
}

/**
 * Returns a warning for each filesystem that has too little free space for the leg files created on
 * it. New leg files are sparse, so the shortage would otherwise show up only when writes fail. A
 * leg whose directory this process cannot examine is silently skipped.
 */
function formatFreeSpaceWarnings({ createdLegs, sizeBytes }: CreateReport): string[] {
  const disks = new Map<number, { readonly freeBytes: number; readonly legs: string[] }>();
  for (const leg of createdLegs) {
    try {
      const { dev } = statSync(dirname(leg));
      // A preallocated leg needs no further space.
      if (statSync(leg).blocks * 512 >= sizeBytes) continue;
      const { freeBytes } = toSpace(statfsSync(dirname(leg)));
      const disk = disks.get(dev) ?? { freeBytes, legs: [] };
      disks.set(dev, { ...disk, legs: [...disk.legs, leg] });
    } catch (error) {
      // Skip a leg whose directory cannot be examined. A user who can access the control socket
      // does not necessarily have access to that directory.
      if (!isSystemError(error)) throw error;
    }
  }
  return [...disks.values()].flatMap(({ freeBytes, legs }) => {
    const neededBytes = legs.length * sizeBytes;
    if (neededBytes <= freeBytes) return [];
    const neededText = `${legs.join(' and ')} will need ${formatBytes(neededBytes)} when fully written`;
    return [`warning: ${neededText}, but the filesystem has only ${formatBytes(freeBytes)} free`];
  });
}
