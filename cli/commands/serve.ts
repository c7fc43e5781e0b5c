/*
 * `dmio serve` exports a single device over NBD in the foreground, like nbdkit or qemu-nbd. Unlike
 * most subcommands, this one does not contact a running dmiod, but runs the daemon's code in the
 * `dmio` process. This file defines the options, and daemon/serve.ts does the work.
 */

import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import {
  parseCountOption,
  parseLegOption,
  parseSizeOption,
  collectLegsOption,
  resolveLegPath,
  withExample,
} from '../client/context.ts';

interface DeviceFlags {
  name: string;
  mirror?: string[];
  linear?: string;
  create?: boolean;
  from?: string;
  size?: number;
  assumeClean?: boolean;
  force?: boolean;
  degraded?: boolean;
  readOnly?: boolean;
}

/**
 * Registers `dmio serve`. The command serves the device until it is interrupted, ignores errors on
 * standard output, and then exits the process with the exit code from daemon/serve.ts.
 */
export function addServe(program: Command): void {
  const command = program
    .command('serve')
    .summary('serve one device in the foreground, without dmiod')
    .description(
      reflow(`
        Export a single device over NBD in the foreground until interrupted, like nbdkit or qemu-nbd. No
        running daemon is needed, and the state directory is a temporary one in TMPDIR. Use this command
        for tests and one-off tasks, and "dmio create" for permanent devices.

        Legs that belong to a mirror are started as by "dmio assemble", even with --create, --from or
        --force, so repeating a command never overwrites its mirror. Other legs require --create.

        Specify the device with --mirror or --linear, and where to listen with --socket or --port. With
        --control PATH, other dmio commands can manage the device. See "dmio create --help" for the syntax
        of LEG and SIZE.

        A TCP port admits only your own and root's processes on this host. To admit other clients, give
        access rules or TLS credentials with --config.
      `),
    );
  addDeviceFlags(command);
  addServerFlags(command);
  withExample(
    command,
    'dmio serve --mirror a.img b.img --size 1G --create --socket /tmp/nbd.sock',
    'dmio serve --linear disk.img --read-only --port 10809',
  );
  command.action(async (flags: DeviceFlags) => {
    const device = toServedDevice(flags);
    // Import the daemon only when needed, because loading it would add about 100 ms to every
    // command.
    const { serve } = await import('../../daemon/serve.ts');
    // Replace the error handler that cli/main.ts installed on standard output, because that handler
    // exits the process. The server must keep serving clients even if standard output is closed.
    process.stdout.removeAllListeners('error').on('error', () => undefined);
    // Exit explicitly, because I/O threads can still be running after a forced shutdown.
    process.exit(await serve(device, command.optsWithGlobals()));
  });
}

function addDeviceFlags(command: Command): void {
  command
    .option('--mirror <LEG...>', 'serve a mirror of 1 to 64 legs', collectLegsOption)
    .option(
      '--linear <LEG>',
      'serve a single file, block device or NBD export without mirroring',
      parseLegOption,
    )
    .option(
      '--create',
      'unless the legs belong to a mirror, create the device as "dmio create" does; a new mirror reads as zeros',
    )
    .option('--from <LEG>', 'with --create, keep the data of this leg, and copy it to the others')
    .option(
      '--size <SIZE>',
      'size of the device; with --create, missing leg files are created (default: as large as the smallest leg allows)',
      parseSizeOption,
    )
    .option(
      '--assume-clean',
      'with --create, neither zero nor copy the legs; use this only if they are already identical',
    )
    .option('--force', 'with --create, overwrite legs that contain data but belong to no mirror')
    .option('--degraded', 'start a mirror although an in-sync leg is absent, as in "dmio assemble"')
    .option('--read-only', 'export the device read-only, and never write to the legs')
    .option('--name <NAME>', 'NBD export name', 'data');
}

function addServerFlags(command: Command): void {
  command
    .option('--socket <PATH>', 'listen on this Unix socket')
    .option('--port <PORT>', 'listen on this TCP port; 0 selects a free port', parseCountOption)
    .option('--bind <ADDR>', 'with --port, the address to listen on (default: 127.0.0.1)')
    .option(
      '--config <FILE>',
      reflow(`
        read TLS, access rules, limits and the I/O engine from this file; see dmiod.toml(5). The keys control,
        state-dir, listen, metrics and [peers] are ignored
      `),
    );
}

/**
 * Converts the flags to the arguments of `create`, with absolute paths.
 * @throws ControlError with code `bad-argument`
 */
function toServedDevice(flags: DeviceFlags) {
  const { name, mirror, linear, create = false, from, size, assumeClean, force, readOnly } = flags;
  if ((mirror === undefined) === (linear === undefined))
    throw new ControlError('bad-argument', 'specify either --mirror LEG LEG... or --linear LEG');
  if (!create && (from ?? assumeClean ?? force) !== undefined)
    throw new ControlError('bad-argument', '--from, --assume-clean and --force require --create');
  return {
    name,
    mirror: mirror?.map(resolveLegPath),
    linear: linear === undefined ? undefined : resolveLegPath(linear),
    from: from === undefined ? undefined : resolveLegPath(from),
    sizeBytes: size,
    assumeClean,
    force,
    readOnly,
    mayCreate: create,
    degraded: flags.degraded,
  };
}
