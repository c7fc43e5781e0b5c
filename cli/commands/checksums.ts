/*
 * `dmio checksums` turns data checksums on or off for a running RAID 1 mirror. With checksums on,
 * each leg (one copy of the data) stores a checksum for every 4 KiB block, so that a scrub can
 * determine which copy is correct.
 */

import { Argument, type Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { CommandContext, withExample } from '../context.ts';

/**
 * Registers `dmio checksums`, which prints the new setting and the daemon's warnings.
 */
export function addChecksums(program: Command): void {
  const command = program
    .command('checksums')
    .summary('turn data checksums on or off')
    .description(
      reflow(`
        Turn data checksums on or off for a running mirror, like "dmio set --checksums". With
        checksums, a scrub can identify which
        leg is corrupt and repair it, even in a mirror with two legs. Client I/O pauses briefly during
        the change, but does not fail. The device must not be suspended.

        After you turn checksums on, the daemon computes them for existing data in the background.
        Turning checksums off also turns off --verify-reads.
      `),
    )
    .argument('<NAME>', 'name of a mirror that uses the native log')
    .addArgument(new Argument('<MODE>', 'whether to store checksums').choices(['on', 'off']));
  withExample(command, 'dmio checksums data on');
  command.action(async (name: string, mode: 'on' | 'off') => {
    const context = new CommandContext(command);
    const { options, warnings } = await context.call('set', { name, options: { checksums: mode } });
    context.print({ name, checksums: options.checksums, warnings }, [
      `${name}: checksums are ${options.checksums}`,
      ...(mode === 'on' ? ['Checksums for existing data are computed in the background.'] : []),
      ...warnings,
    ]);
  });
}
