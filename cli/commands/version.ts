// `dmio version` prints the versions of the `dmio` client and of the running dmiod daemon.

import type { Command } from 'commander';
import { VERSION } from '../../core/control/version.ts';
import { ControlError } from '../../core/control/error.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../context.ts';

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
