/**
 * The `dmio` subcommands that send one request to the daemon, with at most a device name as the
 * argument, and print the reply. Each exported `add*` constant is a function that registers one
 * subcommand.
 */
import type { Command } from 'commander';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { reflow } from '../../core/control/reflow.ts';
import { colorize } from '../terminal/color.ts';
import { CommandContext, withExample } from '../client/context.ts';
import { formatAttached, formatDeviceList } from '../format/status.ts';
import { formatStats } from '../format/stats.ts';
import { VERSION } from '../../core/control/version.ts';
import { ControlError } from '../../core/control/error.ts';

interface SimpleCommand<C extends CommandName> {
  readonly summary: string;
  readonly description: string;
  readonly examples: readonly string[];
  /**
   * Whether the device name is required (`<NAME>`) or optional (`[NAME]`). Omitted if the command
   * takes no argument.
   */
  readonly name?: '<NAME>' | '[NAME]';
  readonly format: (report: CommandResults[C]) => readonly string[];
}

const NAME_ARGUMENT_HELP = {
  '<NAME>': 'name of the device',
  '[NAME]': 'name of a device (default: all devices)',
} as const;

function defineSimpleCommand<C extends CommandName>(
  commandName: C,
  spec: SimpleCommand<C>,
): (program: Command) => void {
  return (program) => {
    const command = program
      .command(commandName)
      .summary(spec.summary)
      .description(spec.description);
    if (spec.name !== undefined) command.argument(spec.name, NAME_ARGUMENT_HELP[spec.name]);
    withExample(command, ...spec.examples);
    command.action(async () => {
      const [name] = command.args;
      const context = new CommandContext(command);
      // The cast is safe because commander has already checked the arguments against `spec.name`.
      const report = await context.call(commandName, { name } as unknown as CommandArgs<C>);
      context.print(report, spec.format(report));
    });
  };
}

export const addLs = defineSimpleCommand('ls', {
  summary: 'list devices',
  description: reflow(`
    List all devices of the daemon, one per line. For details about a device and its legs, use "dmio
    status".
  `),
  examples: ['dmio ls'],
  format: (report) => colorize(formatDeviceList(report)),
});

export const addAttached = defineSimpleCommand('attached', {
  summary: 'list attached devices and their mount points',
  description: reflow(`
    List each /dev/nbdN that is connected to this daemon, with the name of its device and its mount
    points.
  `),
  examples: ['dmio attached'],
  format: formatAttached,
});

export const addStats = defineSimpleCommand('stats', {
  summary: 'show I/O counters and latencies',
  description: reflow(`
    Show request counts, bytes, errors and latency percentiles for each device and each of its legs, by
    operation, since the device was started, and the hit rate of the checksum cache. Use this command to
    compare the legs of a mirror. For current rates, use "dmio top".
  `),
  examples: ['dmio stats data', 'dmio --json stats'],
  name: '[NAME]',
  format: formatStats,
});

export const addResume = defineSimpleCommand('resume', {
  summary: 'resume I/O on a suspended device, or retry a failed one',
  description: reflow(`
    Resume I/O on a suspended device. If the device has failed, the daemon tries to start it again.
  `),
  examples: ['dmio resume data'],
  name: '<NAME>',
  format: () => [],
});

export const addAcknowledge = defineSimpleCommand('acknowledge', {
  summary: 'clear the warnings about repaired sectors, lost snapshots and I/O errors',
  description: reflow(`
    Clear the warnings of "dmio status" about sectors that dmiod has repaired, snapshots that it has
    lost, I/O that has failed on the attached device, and a failed ext4 or XFS filesystem on it. This
    repairs nothing. The error counters of the legs and the bookmarks of dropped snapshots remain.
  `),
  examples: ['dmio acknowledge data'],
  name: '<NAME>',
  format: ({ name, acknowledged }) =>
    acknowledged.length === 0
      ? [`${name}: nothing to acknowledge`]
      : acknowledged.map(({ message }) => `${name}: acknowledged: ${message}`),
});

/** Registers `dmio suspend`. The command prints nothing on success, except with `--json`. */
export function addSuspend(program: Command): void {
  const command = program
    .command('suspend')
    .summary('suspend I/O on a device')
    .description(
      reflow(`
        Suspend I/O on a device. Requests in flight complete and the legs are
        flushed. New requests wait until you run "dmio resume".
      `),
    )
    .argument('<NAME>', 'name of the device')
    .option('--noflush', 'wait only for client requests in flight, without a flush');
  withExample(command, 'dmio suspend data');
  command.action(async (name: string, { noflush }: { noflush?: boolean }) => {
    const context = new CommandContext(command);
    const report = await context.call('suspend', { name, flush: noflush !== true });
    context.print(report, []);
  });
}

/**
 * Registers `dmio version`. If the daemon is unreachable, the command prints only the client's
 * version and then fails with exit code 3.
 */
export function addVersion(program: Command): void {
  const command = program
    .command('version')
    .summary('print the versions of dmio and dmiod')
    .description(
      reflow(`
        Print the version of dmio, and the version, I/O engine and process ID of the running daemon. If
        the daemon is unreachable, only the version of dmio is printed and the exit status is 3.
      `),
    );
  withExample(command, 'dmio version');
  command.action(async () => {
    const context = new CommandContext(command);
    const dmio = `dmio     ${VERSION}`;
    try {
      const daemon = await context.call('version', {});
      const { version, protocol, engine, node, pid } = daemon;
      const about = `(protocol ${protocol}, engine ${engine}, Node ${node}, pid ${pid})`;
      context.print({ version: VERSION, daemon }, [dmio, `dmiod    ${version} ${about}`]);
    } catch (error) {
      // Print the client's version even if the daemon is unreachable. The rethrown error then goes
      // to standard error and sets the exit code.
      if (error instanceof ControlError && error.code === 'unreachable') {
        context.print({ version: VERSION, daemon: null }, [dmio]);
      }
      throw error;
    }
  });
}
