/*
 * `dmio attach` asks the daemon to connect one of its devices to the kernel's nbd driver, so that
 * the device appears as a local block device.
 */

import { availableParallelism } from 'node:os';
import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../client/context.ts';
import { recordMount } from '../client/mounted-snapshots.ts';
import { checkCanPersist, checkSpaceForSettings, enableAtBoot } from './persistent.ts';

/**
 * Without `--connections`, the kernel gets one NBD connection per CPU, up to this limit. More than
 * four connections brought no gain in measurements.
 */
const MAX_DEFAULT_CONNECTIONS = 4;

interface AttachOptions {
  persistent?: boolean;
  readOnly?: boolean;
  connections?: number;
  /** Seconds after which the kernel resends a request that has had no reply. */
  timeout?: number;
  /** Seconds that I/O waits for a stopped daemon to return before the I/O fails. */
  deadTimeout?: number;
}

/**
 * Registers `dmio attach`. The command prints only the /dev/nbdN path to standard output, and any
 * warning to standard error.
 */
export function addAttach(program: Command): void {
  const command = program
    .command('attach')
    .summary('attach a device as a local block device (/dev/dmiod/NAME)')
    .description(
      reflow(`
        Connect a device to the kernel's NBD driver and print the resulting /dev/nbdN, which you can
        format and mount like any disk. Refer to it by its stable name, /dev/dmiod/NAME, and to its
        partitions as /dev/dmiod/NAME-partN. This requires the nbd kernel module and nbd-client; "dmio
        doctor" checks both. Without the module, the command fails, and prints how to mount the device
        through nbdfuse. The command succeeds if the device is already attached.

        The device stays attached when the daemon restarts, and I/O waits in the meantime. With
        --persistent, it is also attached at every boot, so that /etc/fstab can list it like any disk.
        "dmio detach NAME --persistent" undoes that.
      `),
    )
    .argument('<NAME|NAME@SNAPSHOT>', 'the device, or a snapshot of it to attach read-only')
    .argument('[DEVICE]', 'the /dev/nbdN to use (default: the first free one from /dev/nbd100 on)')
    .option('--persistent', 'also attach the device at every boot')
    .option('--read-only', 'make the block device read-only')
    .option(
      '--connections <COUNT>',
      'number of connections between the kernel and the daemon, 1 to 16 (default: one per CPU, at most 4)',
      parseCountOption,
    )
    .option(
      '--timeout <SECONDS>',
      'time after which the kernel resends a request that has had no reply (default: 10)',
      parseCountOption,
    )
    .option(
      '--dead-timeout <SECONDS>',
      'how long I/O waits for a stopped daemon to return before it fails (default: 300)',
      parseCountOption,
    );
  withExample(command, 'dmio attach data', 'dmio attach data --persistent');
  command.action(async (name: string, device: string | undefined, options: AttachOptions) => {
    const context = new CommandContext(command);
    if (options.persistent === true) {
      checkCanPersist(name, context.control);
      checkSpaceForSettings();
    }
    const connections =
      options.connections ?? Math.min(availableParallelism(), MAX_DEFAULT_CONNECTIONS);
    const report = await context.call('attach', {
      name,
      device,
      readOnly: options.readOnly,
      connections,
      timeoutSeconds: options.timeout,
      deadSeconds: options.deadTimeout,
    });
    await recordMount(context, name);
    if (options.persistent === true) enableAtBoot(name, device ?? '', formatOptions(options));
    context.print(report, [report.device]);
    if (report.warning !== null) context.printWarnings([report.warning]);
  });
}

function formatOptions({ readOnly, connections, timeout, deadTimeout }: AttachOptions): string[] {
  const counts = Object.entries({ connections, timeout, 'dead-timeout': deadTimeout });
  return [
    ...(readOnly === true ? ['--read-only'] : []),
    ...counts.flatMap(([option, count]) => (count === undefined ? [] : [`--${option}=${count}`])),
  ];
}
