// `dmio zero-bad-blocks` gives up the blocks of a mirror that no leg can supply.
import type { Command } from 'commander';
import { formatBytes } from '../../core/base/units.ts';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../client/context.ts';

/** Registers `dmio zero-bad-blocks`. */
export function addZeroBadBlocks(program: Command): void {
  const command = program
    .command('zero-bad-blocks')
    .summary('give up the blocks that no leg can supply')
    .description(
      reflow(`
        Overwrite the bad blocks that "dmio status" lists with zeros, so that the mirror can be read in
        full again. Each block is read once more first, and is kept if that succeeds. The mirror stays online.

        Find the files that use these blocks first, because afterward they are read without an error.
        This command names them: find MOUNTPOINT -xdev -type f -exec cat {} + >/dev/null

        Like any write over a bad block, the zeros cost the snapshots the whole chunk, and can fill their store.
      `),
    )
    .argument('<NAME>', 'name of the mirror');
  withExample(command, 'dmio zero-bad-blocks data');
  command.action(async (name: string) => {
    const context = new CommandContext(command);
    const report = await context.call('zero-bad-blocks', { name });
    const { zeroedBytes } = report;
    context.print(report, [
      zeroedBytes === 0
        ? `${name} has no unreadable blocks`
        : `${name}: overwrote ${formatBytes(zeroedBytes)} of lost data with zeros`,
    ]);
  });
}
