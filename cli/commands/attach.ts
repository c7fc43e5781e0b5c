/*
 * `dmio attach` asks the daemon to connect one of its devices to the kernel's nbd driver, so that
 * the device appears as a local block device.
 */

import { availableParallelism } from 'node:os';
import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, parseCountOption, withExample } from '../context.ts';

/**
 * Without `--connections`, the kernel gets one NBD connection per CPU, up to this limit. More than
 * four connections brought no gain in measurements.
 */
const MAX_DEFAULT_CONNECTIONS = 4;

interface AttachOptions {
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
    .summary('attach a device as a local block device (/dev/nbdN)')
    .description(
      reflow(`
        Connect a device to the kernel's NBD driver and print the resulting /dev/nbdN, which you can
        format and mount like any disk. This requires the nbd kernel module and nbd-client; "dmio
        doctor" checks both.

        The device stays attached when the daemon restarts, and I/O waits in the meantime. To attach a
        device at every boot, enable dmiod-attach@NAME.service.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .argument('[DEVICE]', 'the /dev/nbdN to use (default: the first free one)')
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
  withExample(command, 'dmio attach data', 'dmio attach data /dev/nbd3 --connections 2');
  command.action(async (name: string, device: string | undefined, options: AttachOptions) => {
    const context = new CommandContext(command);
    const connections =
      options.connections ?? Math.min(availableParallelism(), MAX_DEFAULT_CONNECTIONS);
    const report = await context.call('attach', {
      name,
      device,
      connections,
      timeoutSeconds: options.timeout,
      deadSeconds: options.deadTimeout,
    });
    context.print(report, [report.device]);
    if (report.warning !== null) process.stderr.write(`dmio: warning: ${report.warning}\n`);
  });
}
