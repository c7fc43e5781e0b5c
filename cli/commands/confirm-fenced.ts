// `dmio confirm-fenced` lets a mirror continue without the leg of a host that has fallen silent.
// It is hidden, because operators of volumes use `dmio failover`, which also checks that the host is gone.
// For any other mirror, `dmio status` names this command when it is needed.

import { Option, type Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample, resolveLegOrIndex } from '../client/context.ts';

/**
 * Registers `dmio confirm-fenced`. The command prints the legs that the mirror has stopped waiting
 * for, and the legs that the mirror is still waiting for. If the mirror was not waiting for any
 * leg, the command says so and succeeds.
 */
export function addConfirmFenced(program: Command): void {
  const command = program
    .command('confirm-fenced', { hidden: true })
    .summary('confirm that the peer host is fenced and resume I/O')
    .description(
      reflow(`
        Confirm that the peer host has been fenced, and resume I/O without the peer's leg. Use this
        command when a mirror with --on-peer-loss wait-for-fence has suspended I/O because a
        remote leg is unreachable. The mirror then runs degraded until the leg returns.

        This command does not fence anything. First make sure that the peer is powered off or otherwise
        unable to start the mirror. If both hosts write to their own legs, the result is a split brain,
        and the writes of one host must be discarded.
      `),
    )
    .argument('<NAME>', 'name of the mirror')
    .argument(
      '[LEG...]',
      'legs to stop waiting for, by path, URI or index (default: every leg that the mirror is waiting for)',
    )
    .addOption(new Option('--if-token <TOKEN>').hideHelp());
  withExample(command, 'dmio confirm-fenced data', 'dmio confirm-fenced data 1');
  command.action(
    async (name: string, legs: string[], { ifToken }: { readonly ifToken?: string }) => {
      const context = new CommandContext(command);
      const report = await context.call('confirm-fenced', {
        name,
        legs: legs.map(resolveLegOrIndex),
        ifToken,
      });
      const { givenUp, waitsFor } = report;
      const lines = [
        ...(givenUp.length > 0 ? [`${name} is no longer waiting for ${givenUp.join(', ')}`] : []),
        ...(waitsFor.length > 0 ? [`${name} is still waiting for ${waitsFor.join(', ')}`] : []),
      ];
      context.print(
        report,
        lines.length > 0 ? lines : [`${name} is not waiting for any leg; nothing to do`],
      );
    },
  );
}
