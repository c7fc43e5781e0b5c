import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { lowerNameOf } from '../../core/control/leg-name.ts';
import { reflow } from '../../core/control/reflow.ts';
import { absoluteLeg, Context, withExample } from '../context.ts';
import { columns } from '../format/text.ts';

export function addExamine(program: Command): void {
  const command = program
    .command('examine')
    .summary('print the superblock of a leg')
    .description(
      reflow(`
        Print the superblock of a leg, like mdadm --examine: which mirror the leg belongs to, and the
        state of each leg when the superblock was last written. Only legs of a mirror with the native
        log have a superblock.

        This command does not modify the leg. It works without the daemon, except for dm:NAME legs.
      `),
    )
    .argument(
      '<LEG>',
      'a file, a block device, nbd://HOST/NAME, nbd+unix:///NAME?socket=PATH or dm:NAME',
    );
  withExample(
    command,
    'dmio examine /srv/a.img',
    'dmio --json examine /dev/sdb1',
    'dmio examine nbd://backup/a',
  );
  command.action(async (given: string) => {
    const context = new Context(command);
    const leg = absoluteLeg(given);
    const place = await placeOf(context, leg);
    const { examineLeg } = await import('../../daemon/tools/examine.ts');
    const { description, facts, legs, problem } = await examineLeg(leg, place);
    const heading = ['', 'Leg states recorded in this superblock:'];
    const lines = [...columns(facts), ...heading, ...columns(legs, '  ')];
    context.print({ leg, ...description }, problem === null ? lines : []);
    if (problem !== null) throw new ControlError('bad-leg', `cannot examine ${leg}: ${problem}`);
  });
}

/** Another device of the daemon is read as its clients read it. @throws ControlError */
export async function placeOf(context: Context, leg: string): Promise<string> {
  const name = lowerNameOf(leg);
  if (name === undefined) return leg;
  const { devices } = await context.call('status', { name });
  const { uri = null, reason = null } = devices[0] ?? {};
  if (uri !== null) return uri;
  throw new ControlError('io', `cannot read ${leg}: ${reason ?? 'the device has no NBD URI'}`);
}
