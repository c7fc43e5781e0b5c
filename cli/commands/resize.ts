/*
 * `dmio resize` grows a running device. A RAID 1 mirror can grow only if each of its legs has
 * enough space.
 */

import type { Command } from 'commander';
import { formatBytes, pluralize } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { ResizeReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseSizeOption, withExample } from '../client/context.ts';
import { addStoreFlags, toStoreArgs, type StoreFlags } from './snapshot-options.ts';

interface ResizeOptions extends StoreFlags {
  size?: RequestedSize;
  reconnect?: boolean;
}

interface RequestedSize {
  readonly bytes: number;
  /** True if `bytes` is an increment to the current size, as in `+1G`. */
  readonly isRelative: boolean;
}

/**
 * Registers `dmio resize`. Without a size, the device grows as far as its legs allow. The command
 * prints the old and new sizes, and how to grow the filesystem on each attached /dev/nbdN.
 */
export function addResize(program: Command): void {
  const command = program
    .command('resize')
    .summary('grow a device online')
    .description(
      reflow(`
        Grow a device while it is in use. Leg files are extended to fit SIZE. Enlarge disks and remote legs
        first. All legs of a mirror must be present and in sync. Snapshots are kept. A device cannot be shrunk.

        An attached /dev/nbdN grows immediately; grow its filesystem afterward with resize2fs or
        xfs_growfs. Other NBD clients see the new size when they reconnect, because NBD cannot change
        the size of an open connection. --reconnect makes a virtual machine do that without an I/O error,
        provided that QEMU has the option reconnect-delay.

        The new space of a mirror reads as zeros. Without SIZE, 0.5% of each disk stays unused.
        A snapshot store on disks or remote legs grows by 20% of what the device gains, as far as that
        fits beside SIZE, unless --snapshot-space gives its size.

        A store without snapshots can also be made smaller, even while the mirror is degraded, so that a
        smaller disk fits.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .argument(
      '[SIZE]',
      'the new size, such as 2G, or an increment, such as +1G (default: as large as the legs allow)',
      parseRequestedSize,
    )
    .option('--size <SIZE>', 'same as the SIZE argument', parseRequestedSize)
    .option(
      '--reconnect',
      'afterward, close the connections of NBD clients so that they reconnect; a client that does not reconnect automatically gets I/O errors',
    );
  addStoreFlags(
    command,
    'add a snapshot store of this size, or give the store this size, which may be N% of the device; 0 removes an empty store',
  );
  withExample(command, 'dmio resize data 2G', 'dmio resize data --snapshot-space 300M');
  command.action(async (name: string, size: RequestedSize | undefined, options: ResizeOptions) => {
    const context = new CommandContext(command);
    const requested = size ?? options.size;
    const report = await (requested === undefined
      ? context.call('resize', { name, reconnect: options.reconnect, ...toStoreArgs(options) })
      : resizeTo(name, requested, options, context));
    context.print(report, formatResize(report, options));
  });
}

function formatResize(report: ResizeReport, flags: StoreFlags): string[] {
  const { name, sizeBytes, beforeBytes, attached, warnings } = report;
  const store = formatStore(report, flags);
  const isStoreRequested =
    (flags.snapshotSpace ?? flags.snapshotLimit ?? flags.chunkSize) !== undefined;
  if (isStoreRequested && sizeBytes === beforeBytes)
    return [...store, ...formatReconnect(report), ...warnings];
  return [
    sizeBytes > beforeBytes
      ? `${name}: resized from ${formatBytes(beforeBytes)} to ${formatBytes(sizeBytes)}`
      : `${name}: size unchanged at ${formatBytes(sizeBytes)}. To grow the device, specify a size or enlarge its legs first.`,
    ...store,
    ...attached.map(
      (device) =>
        `${device} has the new size. To grow its filesystem, use xfs_growfs (XFS) or run: resize2fs ${device}`,
    ),
    ...formatReconnect(report),
    ...warnings,
  ];
}

function formatReconnect({ name, sizeBytes, closedConnections }: ResizeReport): string[] {
  if (closedConnections === undefined) return [];
  return [
    `${name}: closed ${pluralize(closedConnections, 'connection')}. QEMU reconnects at its next request, so let an idle guest read from the disk.`,
    `Then use block_resize in QEMU's monitor, or run: virsh blockresize GUEST DISK ${sizeBytes}B`,
  ];
}

function formatStore(report: ResizeReport, flags: StoreFlags): string[] {
  const { name, snapshotSpaceBytes, snapshotLimitBytes } = report;
  if (snapshotSpaceBytes === null)
    return flags.snapshotSpace === 0 ? [`${name}: no snapshot store`] : [];
  const limit =
    flags.snapshotLimit === undefined
      ? ''
      : `, and a limit of ${formatBytes(snapshotLimitBytes ?? 0)}`;
  return [`${name}: the snapshot store has ${formatBytes(snapshotSpaceBytes)}${limit}`];
}

function parseRequestedSize(text: string): RequestedSize {
  const isRelative = text.startsWith('+');
  return { bytes: parseSizeOption(isRelative ? text.slice(1) : text), isRelative };
}

async function resizeTo(
  name: string,
  { bytes, isRelative }: RequestedSize,
  options: ResizeOptions,
  context: CommandContext,
): Promise<ResizeReport> {
  const { devices } = await context.call('status', { name, waitForStart: true });
  const currentBytes = devices[0]?.sizeBytes ?? 0;
  const sizeBytes = isRelative ? currentBytes + bytes : bytes;
  try {
    return await context.call('resize', {
      name,
      sizeBytes,
      reconnect: options.reconnect,
      ...toStoreArgs(options),
    });
  } catch (error) {
    if (!(error instanceof ControlError) || error.refusal?.code !== 'legs-too-small') throw error;
    const disk = devices[0]?.legs.find(({ leg }) => leg.startsWith('/dev/'))?.leg;
    const replace = `dmio leg replace ${shellQuote(name)} ${shellQuote(disk ?? '')} NEW`;
    const replaceDiskHint = `To replace each disk with a larger one, run: ${replace}`;
    const reason = `cannot resize ${name} to ${formatBytes(sizeBytes)}: its legs are too small`;
    const advice = disk === undefined ? 'Enlarge the legs first' : replaceDiskHint;
    throw new ControlError(error.code, `${reason}. ${advice}`, error.refusal);
  }
}
