// `dmio move` moves a running mirror to this host, which so far forwards its clients.

import type { Command } from 'commander';
import { escapeControlChars } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import type { MoveReport } from '../../core/control/status.ts';
import { CommandContext, withExample } from '../client/context.ts';

/** Registers `dmio move`. */
export function addMove(program: Command): void {
  const command = program
    .command('move')
    .summary('move a running mirror to this host')
    .description(
      reflow(`
        Move a running mirror to this host. Run this command on a host that has the device from "dmio
        create --forward". Client I/O pauses briefly on all hosts, and no client loses its connection.
        Afterward, the previous host forwards its clients.

        Every leg in use must be on a peer (peer://HOST/NAME), and the mirror must have
        --on-peer-loss wait-for-fence. The mirror may be degraded or resyncing. A move that cannot
        succeed is refused before I/O pauses.
      `),
    )
    .argument('<NAME>', 'name of the device on this host');
  withExample(command, 'dmio move data');
  command.action(async (name: string) => {
    const context = new CommandContext(command);
    const report = await context.call('move', { name });
    context.print(report, [escapeControlChars(formatMove(report))]);
  });
}

function formatMove({ name, host, from, pausedMs }: MoveReport): string {
  if (from === null) return `${name}: already served by ${host}`;
  const pause = `I/O paused for ${(pausedMs / 1000).toFixed(2)} s`;
  return `${name}: now served by ${host}; ${pause}; ${from} forwards its clients`;
}
