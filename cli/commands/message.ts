/*
 * `dmio message` sends a message to a target in a device's device-mapper table, like `dmsetup
 * message`.
 */

import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../context.ts';

/**
 * Registers `dmio message`, which prints the target's reply, if any. The message goes to the target
 * that contains a given sector. Unlike in dmsetup, the sector is optional: the first word is taken
 * as the sector only if that word is a number, and the default is sector 0.
 */
export function addMessage(program: Command): void {
  const command = program
    .command('message')
    .summary('send a message to a target')
    .description(
      reflow(`
        Send a message to one of the targets in a device's table, like dmsetup message, and print the
        reply. The available messages depend on the target type. For example, the dust target accepts
        addbadblock and enable.
      `),
    )
    .argument('<NAME>', 'name of the device')
    .argument(
      '<ARGS...>',
      'the message, optionally preceded by a sector number that selects the target (default sector: 0)',
    );
  withExample(command, 'dmio message disk addbadblock 60', 'dmio message disk 0 enable');
  command.action(async (name: string, args: readonly string[]) => {
    const [first = '', ...rest] = args;
    const hasSector = /^\d+$/.test(first);
    const sector = hasSector ? Number(first) : 0;
    if (!Number.isSafeInteger(sector)) command.error(`error: sector ${first} is too large`);
    const words = hasSector ? rest : [...args];
    if (words.length === 0) command.error('error: missing message after the sector number');
    const context = new CommandContext(command);
    const report = await context.call('message', { name, sector, words });
    context.print(report, report.answer === '' ? [] : report.answer.split('\n'));
  });
}
