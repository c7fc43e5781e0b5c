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
import { isInternalBookmark } from '../format/snapshots.ts';
import type { Candidate, ObjectKind, Shell } from '../help/completion.ts';
import { CommandContext, withExample } from '../client/context.ts';
import { renderManPage } from '../help/man-page.ts';

/** Registers `dmio completion`, which prints the completion script for a shell. */
export function addCompletion(program: Command): void {
  const command = program
    .command('completion')
    .summary('print a shell completion script')
    .description(
      reflow(`
        Print a script that completes commands, options, devices, legs and snapshots in the given shell.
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
 * options and the daemon's devices, legs or snapshots, whichever the next word can name. If the
 * daemon cannot list them, those names are silently omitted.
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
    const { words, kinds, device } = findCompletions(program, typed);
    const context = new CommandContext(command);
    const objects = await Promise.all(
      kinds.map((kind) => listObjects(context, kind, device).catch(fallBackOn(isControlError, []))),
    );
    const lines = [...words, ...objects.flat()];
    context.print(
      lines,
      lines.map((line) => line.join('\t')),
    );
  });
}

/** Returns the daemon's devices or snapshots, or the legs of the device `name`. */
async function listObjects(
  context: CommandContext,
  kind: ObjectKind,
  name: string | undefined,
): Promise<readonly Candidate[]> {
  switch (kind) {
    case 'device': {
      const { devices } = await context.call('ls', {});
      return devices.map((device) => [device.name, 'device']);
    }
    case 'leg': {
      if (name === undefined) return [];
      const { devices } = await context.call('status', { name });
      return devices.flatMap(({ legs }) => legs).map(({ leg, state }) => [leg, `${state} leg`]);
    }
    case 'snapshot': {
      const { devices } = await context.call('snapshot-ls', {});
      return devices.flatMap((device) =>
        device.checkpoints
          .filter((checkpoint) => !isInternalBookmark(checkpoint))
          .map((checkpoint) => [`${device.name}@${checkpoint.name}`, checkpoint.kind] as const),
      );
    }
  }
}

/** Registers the hidden command `dmio manual`, which prints the manual page for packaging. */
export function addManual(program: Command): void {
  const command = program.command('manual', { hidden: true }).description('print dmio(1) as roff');
  command.action(() => {
    process.stdout.write(renderManPage(program));
  });
}
