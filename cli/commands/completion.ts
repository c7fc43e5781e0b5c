/*
 * The `dmio` subcommands that generate shell completions and the manual page from the command
 * definitions.
 */

import { Argument } from 'commander';
import type { Command } from 'commander';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { isControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { SCRIPTS, SHELLS, findCompletions } from '../help/completion.ts';
import type { Shell } from '../help/completion.ts';
import { CommandContext, withExample } from '../client/context.ts';
import { renderManPage } from '../help/man-page.ts';

/** Registers `dmio completion`, which prints the completion script for a shell. */
export function addCompletion(program: Command): void {
  const command = program
    .command('completion')
    .summary('print a shell completion script')
    .description(
      reflow(`
        Print a script that completes the commands, options and device names of dmio in the given shell.
        The Debian package and the system installation already include these scripts.
      `),
    )
    .addArgument(new Argument('<SHELL>', 'the shell to print the script for').choices(SHELLS));
  withExample(command, 'dmio completion bash > /etc/bash_completion.d/dmio');
  command.action((shell: Shell) => {
    const script = SCRIPTS[shell];
    new CommandContext(command).print({ shell, script }, [script.trimEnd()]);
  });
}

/**
 * Registers the hidden command `dmio complete`, which the completion scripts run. The command
 * prints one candidate per line, with a tab before the description. The candidates are subcommands,
 * options and, if the command being typed takes a device, the names of the daemon's devices. If the
 * daemon cannot list its devices, the names are silently omitted.
 */
export function addComplete(program: Command): void {
  const command = program
    .command('complete', { hidden: true })
    .description('print completion candidates')
    .argument('[WORDS...]', 'the words typed so far, after --')
    // Accept unknown options and disable `--help`, because any options among the typed words belong
    // to the command line being completed.
    .allowUnknownOption()
    .helpOption(false);
  command.action(async (typed: readonly string[]) => {
    const { words, takesDevice } = findCompletions(program, typed);
    const context = new CommandContext(command);
    const none = { devices: [] };
    const { devices } = takesDevice
      ? await context.call('ls', {}).catch(fallBackOn(isControlError, none))
      : none;
    const lines = [...words, ...devices.map(({ name }) => [name, 'device'] as const)];
    context.print(
      lines,
      lines.map((line) => line.join('\t')),
    );
  });
}

/** Registers the hidden command `dmio manual`, which prints the manual page for packaging. */
export function addManual(program: Command): void {
  const command = program.command('manual', { hidden: true }).description('print dmio(1) as roff');
  command.action(() => {
    process.stdout.write(renderManPage(program));
  });
}
