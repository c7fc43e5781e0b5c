import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { coloured } from '../terminal/color.ts';
import { Context, intervalOption, withExample } from '../context.ts';
import { checkExit, checkLines, dmLines, statusLines } from '../format/status.ts';
import { isTerminal, Screen, wrapped } from '../terminal/screen.ts';
import { plainText } from '../format/text.ts';

interface StatusOptions {
  dm?: boolean;
  check?: boolean;
  verbose?: boolean;
  /** Seconds; or the word behind it, which is the device; or true. */
  watch?: number | string | true;
}

export function addStatus(program: Command): void {
  const command = program
    .command('status')
    .summary('show the health of devices and their legs')
    .description(
      reflow(`
        Show the health of each device, the state of its legs, and the progress of any resync or scrub.
        If a device needs attention, the output includes the command to run next.

        A leg is in-sync (has all data), resyncing (is being brought up to date), failed (had an I/O
        error or was failed manually), missing (cannot be opened or identified) or stale (is present but
        out of date).

        With --check, the exit status reports the worst state of all selected devices: 0 in sync, 10
        degraded or suspended, 11 resyncing, 12 failed, 13 in sync but with unrepaired mismatches from a
        scrub.
      `),
    )
    .argument('[NAME]', 'name of a device (default: all devices)')
    .option(
      '-v, --verbose',
      'also show region counts, a map of dirty and out-of-sync regions, and the event number',
    )
    .option(
      '--watch [SECONDS]',
      reflow(`
        refresh every SECONDS until interrupted; if the output is not a terminal, print only when the
        status changes (default: 1)
      `),
      (word) => (/^[\d.]+$/.test(word) ? intervalOption(word) : word),
    )
    .option('--dm', 'print status lines in the format of dmsetup status')
    .option(
      '--check',
      'print a short summary and report the health in the exit status, for scripts',
    );
  withExample(
    command,
    'dmio status data',
    'dmio --json status',
    'dmio status --check || echo "a mirror needs attention"',
  );
  command.action(async (name: string | undefined, options: StatusOptions) => {
    const context = new Context(command);
    if (options.dm === true) {
      const report = await context.call('status-dm', { name });
      context.print(report, dmLines(report, name !== undefined));
      if (options.check !== true) return;
      const { devices } = await context.call('status', { name });
      process.exitCode = checkExit(devices);
      return;
    }
    if (options.check === true) {
      const report = await context.call('status', { name });
      context.print(report, checkLines(report.devices));
      process.exitCode = checkExit(report.devices);
      return;
    }
    const isVerbose = options.verbose === true;
    const { watch: every } = options;
    if (typeof every === 'string' && name !== undefined) {
      command.error(`error: invalid --watch interval '${every}': expected a number of seconds`);
    }
    if (every !== undefined) {
      const one = typeof every === 'string' ? every : name;
      await watch(context, one, isVerbose, typeof every === 'number' ? every : 1);
      return;
    }
    const report = await context.call('status', { name, cells: cellsOf(context, isVerbose) });
    context.print(report, coloured(statusLines(report.devices, isVerbose)));
  });
}

async function watch(
  context: Context,
  name: string | undefined,
  isVerbose: boolean,
  seconds: number,
): Promise<void> {
  const isDrawn = isTerminal(process.stdout) && !context.isJson;
  const daemon = context.open();
  let screen: Screen | null = null;
  try {
    let before = '';
    do {
      const asked = { name, cells: cellsOf(context, isVerbose) };
      const report = await daemon.call('status', asked).catch((error: unknown) => {
        if (screen === null) throw error;
        screen.sayAway(error);
      });
      if (report === undefined) continue;
      const lines = statusLines(report.devices, isVerbose);
      const text = lines.map(plainText).join('\n');
      if (isDrawn) {
        screen ??= new Screen();
        screen.draw(({ columns }) => lines.flatMap((line) => wrapped(columns, line)));
      } else if (context.isJson || text !== before) {
        context.print(report, before === '' ? [text] : ['', text]);
      }
      before = text;
    } while (await sleep(seconds * 1000, true));
  } finally {
    screen?.close();
    daemon.close();
  }
}

/** Of the region map: what is left of a terminal's line beside the words in front. */
function cellsOf({ isJson }: Context, isVerbose: boolean): number | undefined {
  if (!isVerbose || isJson) return undefined;
  const width = process.stdout.isTTY ? process.stdout.columns : DEFAULT_WIDTH;
  return Math.max(MIN_CELLS, Math.min(MAX_CELLS, width - LABEL_WIDTH));
}

const DEFAULT_WIDTH = 80;
const LABEL_WIDTH = 12;
const MIN_CELLS = 16;
const MAX_CELLS = 1024;
