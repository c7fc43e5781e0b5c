// `dmio move` moves a running mirror to this host, which so far forwards its clients.

import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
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
        create --on" or "dmio create --forward". Client I/O pauses briefly on all hosts, and no client loses its connection.
        Afterward, the previous host forwards its clients.

        Every leg in use must be on a peer (peer://HOST/NAME), and the mirror must have
        --on-peer-loss wait-for-fence. The mirror may be degraded or resyncing. A move that cannot
        succeed is refused before I/O pauses.
      `),
    )
    .argument('[NAME]', 'name of the device')
    .option(
      '--all',
      'move all mirrors to which this host forwards, as before a reboot of their host',
    );
  withExample(command, 'dmio move data', 'dmio move --all');
  command.action(async (name: string | undefined, { all = false }: { all?: boolean }) => {
    if (all === (name !== undefined)) command.error('error: specify either NAME or --all');
    const context = new CommandContext(command);
    if (name === undefined) return moveAll(context);
    const report = await context.call('move', { name });
    context.print(report, [formatMove(report)]);
  });
}

/** @throws ControlError with all errors, after the last mirror has had its turn */
async function moveAll(context: CommandContext): Promise<void> {
  const { devices } = await context.call('status', { waitForStart: true });
  const moves: MoveReport[] = [];
  const errors: ControlError[] = [];
  for (const { name } of devices.filter(({ role }) => role === 'forward')) {
    try {
      moves.push(await context.call('move', { name }));
    } catch (error) {
      if (!(error instanceof ControlError)) throw error;
      errors.push(error);
    }
  }
  const isIdle = moves.length + errors.length === 0;
  context.print({ moves }, isIdle ? ['this host forwards to no mirror'] : moves.map(formatMove));
  if (errors[0] !== undefined)
    throw new ControlError(errors[0].code, errors.map(({ message }) => message).join('; '));
}

function formatMove({ name, host, from, pausedMs }: MoveReport): string {
  if (from === null) return `${name}: already served by ${host}`;
  const pause = `I/O paused for ${(pausedMs / 1000).toFixed(2)} s`;
  return `${name}: now served by ${host}; ${pause}; ${from} forwards its clients`;
}
