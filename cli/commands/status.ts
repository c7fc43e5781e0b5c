import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { coloured } from '../colour.ts';
import { Context, intervalOption, withExample } from '../context.ts';
import { checkExit, checkLines, dmLines, statusLines } from '../format.ts';
import { isTerminal, Screen, wrapped } from '../screen.ts';
import { plainText } from '../text.ts';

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
    .description('show devices, their legs and how far they are in sync')
    .argument('[NAME]', 'one device; without it, all')
    .option('-v, --verbose', 'also the regions, a map of them, and the event number')
    .option(
      '--watch [SECONDS]',
      'show it again every second, or every so many, until interrupted; in a pipe, when it has changed',
      (word) => (/^[\d.]+$/.test(word) ? intervalOption(word) : word),
    )
    .option('--dm', "print the kernel's status lines, as dmsetup does")
    .option(
      '--check',
      'exit 0 in sync, 10 degraded or suspended, 11 resyncing, 12 failed (the worst decides); 13 in sync, but a scrub has found legs to differ',
    );
  withExample(
    command,
    'dmio status data',
    'dmio --json status',
    'dmio status --check || mail root',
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
      command.error(`error: --watch ${every}: expected seconds`);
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
