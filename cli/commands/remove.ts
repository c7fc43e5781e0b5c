/*
 * `dmio remove` stops a device and deletes the device's saved definition, so that the daemon does
 * not start the device again after a restart. The data stays on the legs, so the command prints how
 * to start the device again.
 */

import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import {
  buildOptions,
  formatOptionArgs,
  validateOption,
  type Option,
} from '../../core/control/options.ts';
import {
  formatNotInSyncWarning,
  type LegStatus,
  type DeviceStatus,
} from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../client/context.ts';

/**
 * Registers `dmio remove`. The command warns about legs that were not in sync, and prints a hint
 * for starting the device again. The hint is built before the removal, because the device's status
 * is unavailable afterward.
 */
export function addRemove(program: Command): void {
  const command = program
    .command('remove')
    .summary('stop a device and remove it from the daemon')
    .description(
      reflow(`
        Stop a device and delete its record from the state directory, like mdadm --stop. The data on the
        legs is not erased, and dmio prints the command that starts the device again.

        If the final flush fails, the device is still removed, and the exit status is 1.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .option(
      '--delete-legs',
      'also delete the leg files with all data and snapshots, and remove the device from all peers; disks are not erased',
    )
    .option(
      '--force',
      reflow(`
        remove the device even if it is attached, has connected clients, or has a leg that was enlarged
        without "dmio resize" ("dmio assemble" may not find the metadata on such a leg)
      `),
    );
  withExample(command, 'dmio remove data');
  command.action(async (name: string, options: { force?: boolean; deleteLegs?: boolean }) => {
    const context = new CommandContext(command);
    if (options.deleteLegs === true) {
      const report = await context.call('remove', { name, ...options });
      const deleted = (report.deletedLegs ?? []).map((leg) => `deleted ${leg}`);
      context.print(report, [`removed ${name}`, ...deleted, ...(report.warnings ?? [])]);
      return;
    }
    // One connection carries both requests, because a daemon that has run out of file descriptors
    // must still be able to remove a device.
    const connection = context.connect();
    const remove = async () => ({
      ...(await connection.call('status', { name, waitForStart: true })),
      report: await connection.call('remove', { name, force: options.force }),
    });
    const { devices, report } = await remove().finally(() => connection.close());
    const restoreHint = devices.flatMap(formatRestoreHint);
    context.print(report, [
      `removed ${report.name}`,
      ...(report.notInSync.length === 0 ? [] : [formatNotInSyncWarning(report.notInSync)]),
      ...(report.warnings ?? []),
      ...devices.flatMap(formatZeroingNote),
      ...restoreHint,
    ]);
    if (report.flushError === undefined) return;
    throw new ControlError(
      'io',
      `${name} was removed, but ${report.flushError}. Writes since the last successful flush may be lost. Check the legs and the data before you use them again`,
    );
  });
}

function formatZeroingNote({ zeroing }: DeviceStatus): readonly string[] {
  if (zeroing === undefined) return [];
  return [
    `The zeroing has not finished, so up to ${formatBytes(zeroing.totalBytes - zeroing.doneBytes)} of ` +
      'unused space on each leg still holds old data. It continues when the mirror is started again.',
  ];
}

/**
 * Returns a line with the command that starts the device again with its data, if there is such a command.
 * After a takeover, the line is a warning instead, because this host's leg states are outdated.
 */
function formatRestoreHint(device: DeviceStatus): readonly string[] {
  const { cause } = device;
  if ((cause?.code === 'start-failed' ? cause.error.code : cause?.code) === 'taken-over') {
    return [
      'Another host had taken over this mirror. Start the mirror here only if no other host is ' +
        'using it, and then specify all of its legs.',
    ];
  }
  const args = listRestoreArgs(device);
  return args === null ? [] : [`To start it again, run: dmio ${args.map(shellQuote).join(' ')}`];
}

function listRestoreArgs(device: DeviceStatus): readonly string[] | null {
  const { name, forward, leg, metadata, readOnly } = device;
  if (forward !== undefined) return ['create', name, '--forward', forward.host];
  // In a read-only mirror, a leg that is reported as resyncing is in sync except for some regions.
  const legs = device.legs.filter(
    ({ state }) => state === 'in-sync' || (readOnly && state === 'resyncing'),
  );
  const paths = leg === undefined ? legs.map((one) => one.leg) : [leg];
  if (paths.length === 0) return null;
  const size = ['--size', String(device.sizeBytes)];
  const options = [...(readOnly ? ['--read-only'] : []), ...listLostOptions(device, legs, paths)];
  if (leg !== undefined) return ['create', name, '--linear', leg, ...size, ...options];
  // The superblocks of a read-only mirror may still list the other legs as in sync.
  const degraded = readOnly && legs.length < device.legs.length ? ['--degraded'] : [];
  if (metadata === 'internal') return ['assemble', ...paths, ...options, ...degraded];
  // This version cannot start a writable mirror without superblocks.
  if (!readOnly) return null;
  // Without superblocks, only the first leg is read unless the legs are declared identical.
  const stale = device.legs.filter(({ state }) => state === 'stale').map((one) => one.leg);
  const clean = paths.length > 1 && stale.length === 0 ? ['--assume-clean'] : [];
  return ['create', name, '--mirror', ...paths, ...stale, ...size, ...clean, ...options];
}

/**
 * Returns the arguments for the options that disappear with the device record. Omits an argument
 * that refers to a leg which the new command does not name, because that command would be refused.
 * @param legs the mirror legs that the command names
 * @param paths the paths of those legs, or of the leg of a linear device
 */
function listLostOptions(
  { options, readOnly }: DeviceStatus,
  legs: readonly LegStatus[],
  paths: readonly string[],
): readonly string[] {
  const target = {
    isMirror: legs.length > 0,
    // For a mirror, this omits the safety options, which the superblocks preserve.
    isWritable: legs.length === 0 && !readOnly,
    legs: paths,
    slots: legs.map(({ index }) => index),
  };
  const isValid = (option: Option, value: unknown): boolean =>
    validateOption(option, { ...options, [option.key]: value }, target) === undefined;
  return formatOptionArgs(
    buildOptions((option) => {
      const value = options[option.key];
      if (Array.isArray(value))
        return (value as readonly unknown[]).filter((arg) => isValid(option, [arg]));
      return value !== undefined && isValid(option, value) ? value : undefined;
    }),
    target.isWritable,
  );
}
