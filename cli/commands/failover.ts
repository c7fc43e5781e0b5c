// `dmio failover` continues all volumes without a host that is powered off.

import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../client/context.ts';

/** Registers `dmio failover`. */
export function addFailover(program: Command): void {
  const command = program
    .command('failover')
    .summary('continue all volumes without a host that is lost')
    .description(
      reflow(`
        Continue all volumes without HOST. Power that host off first, and run this command on any other
        host in [peers]. The volumes that HOST served are then served by another host, and the others stop
        waiting for its legs. Clients on the remaining hosts stay connected. The clients of HOST lose
        their write access permanently, so that you can start its guests elsewhere.

        The command changes nothing if HOST answers any peer. It refuses a volume whose remaining legs
        are outdated, continues with the others, and then exits with status 5. You can repeat it.
        When HOST returns, its legs are resynced automatically.

        If a witness answers, its record says whether a remaining leg is in sync, and the command prints
        the time of that record. Without a record, a volume that has not been connected to HOST since the
        boot is refused, because HOST may have continued alone meanwhile.
      `),
    )
    .argument('<HOST>', 'name of the lost host in [peers]')
    .argument('[NAME]', 'continue only this volume')
    .option('--accept-data-loss', 'continue although HOST may have newer data');
  withExample(command, 'dmio failover node-a');
  command.action(async (host: string, volume: string | undefined) => {
    const { acceptDataLoss } = command.opts<{ acceptDataLoss?: boolean }>();
    const context = new CommandContext(command);
    const report = await context.call('failover', { host, volume, acceptDataLoss });
    const { volumes, warnings } = report;
    const lines = volumes.map(
      ({ name, outcome, message }) =>
        `${name}: ${outcome === 'refused' ? 'FAILED: ' : ''}${message}`,
    );
    if (volumes.length === 0) lines.push('the remaining hosts have no volumes');
    context.print(report, [...lines, ...warnings.map((warning) => `warning: ${warning}`)]);
    const refused = volumes.filter(({ outcome }) => outcome === 'refused').map(({ name }) => name);
    if (refused.length > 0)
      throw new ControlError(
        'would-lose-data',
        `the failover is incomplete for ${refused.join(', ')}`,
      );
  });
}
