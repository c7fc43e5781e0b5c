import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { ControlError } from '../../core/control/error.ts';
import { wholeLegs } from '../../core/control/redundancy.ts';
import type { ScrubReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import { absoluteLeg, Context, withExample } from '../context.ts';
import { differenceText, scrubLines, scrubProgress } from '../format/scrub-resync.ts';
import { isShown } from '../terminal/progress.ts';
import { ProgressLine } from '../terminal/screen.ts';

interface ScrubOptions {
  repair?: boolean;
  from?: string;
  stop?: boolean;
  restart?: boolean;
  background?: boolean;
}

const LOOK_EVERY_MS = 250;

export function addScrub(program: Command): void {
  const command = program
    .command('scrub')
    .summary('check that the legs of a mirror match, and optionally repair them')
    .description(
      reflow(`
        Read all in-sync legs of a mirror, compare them with each other and with their checksums, and
        report mismatches. This corresponds to the check and repair actions of md, or to zpool scrub.
        The mirror stays online. The command waits for the result; if you interrupt it, the scrub
        continues in the background.

        With --repair, the copy that matches the checksum overwrites the other copies. Data without a
        checksum is repaired by majority vote. A leg that was resynced from another leg is not an
        independent copy, so it does not count in the vote until a scrub has found all legs identical.
        If there is no majority, as in a mirror with two legs, choose the correct leg with --from.

        Exit status: 0 if the legs match or were repaired, 13 if mismatches or corruption remain, 1 if
        the scrub failed.
      `),
    )
    .argument('[NAME]', 'name of the mirror (default: every mirror with at least two in-sync legs)')
    .option('--repair', 'repair the mismatches that are found')
    .option(
      '--from <LEG>',
      'with --repair, copy from this leg wherever the legs differ, regardless of checksums',
    )
    .option('--stop', 'stop the running scrub; the next scrub continues from the same position')
    .option('--restart', 'start from the beginning instead of continuing a stopped scrub')
    .option(
      '--background',
      'return immediately; follow the scrub with "dmio status" or "dmio events"',
    );
  withExample(
    command,
    'dmio scrub data',
    'dmio scrub data --repair --from /srv/a.img',
    'dmio --json scrub data',
  );
  command.action(async (name: string | undefined, options: ScrubOptions) => {
    const { repair, from, stop, restart } = options;
    if (from !== undefined && repair !== true) command.error('error: --from requires --repair');
    if (stop === true && (repair === true || restart === true)) {
      command.error('error: --stop cannot be combined with --repair or --restart');
    }
    const context = new Context(command);
    const differing: string[] = [];
    for (const each of name === undefined ? await scrubbable(context) : [name]) {
      const advice = await scrubOne(each, options, context);
      if (advice !== null) differing.push(`${each}: ${advice}`);
    }
    if (differing.length > 0) throw new ControlError('legs-differ', differing.join(' '));
  });
}

async function scrubbable(context: Context): Promise<readonly string[]> {
  const { devices } = await context.call('status', {});
  return devices.filter((device) => wholeLegs(device).length > 1).map(({ name }) => name);
}

/** Returns what to do about legs that differ; null: they do not. */
async function scrubOne(
  name: string,
  { repair, from, stop, restart, background }: ScrubOptions,
  context: Context,
): Promise<string | null> {
  const wanted = from === undefined || /^\d+$/.test(from) ? from : absoluteLeg(from);
  let report = await context.call('scrub', {
    name,
    action: stop === true ? 'stop' : 'start',
    repair: repair !== true ? 'none' : wanted === undefined ? 'majority' : 'from-leg',
    from: wanted,
    anew: restart === true,
  });
  if (stop !== true && background !== true) report = await watch(context, report);
  const { devices } = await context.call('status', { name });
  const legs = devices[0]?.legs ?? [];
  context.print(report, scrubLines(name, report.scrub, legs));
  if (report.scrub?.state === 'failed') process.exitCode = 1;
  return report.scrub?.state === 'done' ? differenceText(name, report.scrub, legs) : null;
}

/** Until it ends; a terminal sees how far it is. */
async function watch(context: Context, first: ScrubReport): Promise<ScrubReport> {
  const { name } = first;
  let report = first;
  const daemon = context.open();
  const line = isShown(context) ? new ProgressLine() : null;
  try {
    while (report.scrub?.state === 'running') {
      const { scrub } = report;
      line?.show((columns) => `${name}: ${scrubProgress(scrub, columns - name.length - 2)}`);
      await sleep(LOOK_EVERY_MS);
      report = await daemon.call('scrub', { name, action: 'show' });
    }
    return report;
  } finally {
    line?.close();
    daemon.close();
  }
}
