/*
 * `dmio examine` prints the superblock of a leg. The `dmio` process reads the leg itself, so the
 * command works without the daemon.
 */

import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { resolveLegPath, CommandContext, withExample } from '../client/context.ts';
import { formatColumns } from '../format/text.ts';

/**
 * Registers `dmio examine`, which prints the fields of the superblock and the leg states recorded
 * there. If the leg has no usable superblock, the command fails with the error code `bad-leg`. With
 * `--json`, the command prints what it found on the leg even in that case.
 */
export function addExamine(program: Command): void {
  const command = program
    .command('examine')
    .summary('print the superblock of a leg')
    .description(
      reflow(`
        Print the superblock of a leg, like mdadm --examine: which mirror the leg belongs to, and the
        state of each leg when the superblock was last written.

        This command does not modify the leg. It works without the daemon.
      `),
    )
    .argument('<LEG>', 'a file, a block device, nbd://HOST/NAME or nbd+unix:///NAME?socket=PATH');
  withExample(
    command,
    'dmio examine /srv/a.img',
    'dmio --json examine /dev/sdb1',
    'dmio examine nbd://backup/a',
  );
  command.action(async (legArg: string) => {
    const context = new CommandContext(command);
    const leg = resolveLegPath(legArg);
    const { examineLeg } = await import('../local/tools/examine.ts');
    const { description, facts, legs, problem } = await examineLeg(leg);
    const heading = ['', 'Leg states recorded in this superblock:'];
    const lines = [...formatColumns(facts), ...heading, ...formatColumns(legs, '  ')];
    context.print({ leg, ...description }, problem === null ? lines : []);
    if (problem !== null) throw new ControlError('bad-leg', `cannot examine ${leg}: ${problem}`);
  });
}
