import type { Command } from 'commander';
import { Context, knownLeg, withExample } from '../context.ts';

export function addConfirmFenced(program: Command): void {
  const command = program
    .command('confirm-fenced')
    .description('the other host is fenced: serve the clients that are held, without its leg')
    .argument('<NAME>', 'a mirror with --on-peer-loss wait-for-fence or wait')
    .argument('[LEG...]', 'give up only these (default: all that are waited for)')
    .option('--force', 'also with --on-peer-loss wait');
  command.addHelpText(
    'after',
    `
Make sure first that the other host is off, or cannot start the mirror: else both may go on, apart.`,
  );
  withExample(command, 'dmio confirm-fenced data');
  command.action(async (name: string, legs: string[], { force }: { force?: boolean }) => {
    const context = new Context(command);
    const report = await context.call('confirm-fenced', { name, legs: legs.map(knownLeg), force });
    const { givenUp, waitsFor } = report;
    const lines = [
      ...(givenUp.length > 0 ? [`${name} does not wait for ${givenUp.join(', ')} any more`] : []),
      ...(waitsFor.length > 0 ? [`${name} still waits for ${waitsFor.join(', ')}`] : []),
    ];
    context.print(report, lines.length > 0 ? lines : [`${name} waits for no leg: nothing to do`]);
  });
}
