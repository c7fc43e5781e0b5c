/*
 * `dmio status` shows the health of the daemon's devices and of their legs. cli/format/status.ts
 * formats the output.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import { reflow } from '../../core/control/reflow.ts';
import { findStoppedMirrors } from '../client/stopped-mirrors.ts';
import { colorize } from '../terminal/color.ts';
import { CommandContext, parseIntervalOption, withExample } from '../client/context.ts';
import { getCheckExitCode, formatCheck, formatStatus } from '../format/status.ts';
import { getColumns, isTerminal, Screen } from '../terminal/screen.ts';
import { plainText, wrapLine } from '../format/text.ts';

interface StatusOptions {
  /** Reports the worst state of the selected devices in the exit code. */
  check?: boolean;
  verbose?: boolean;
  /**
   * The interval in seconds, or true if `--watch` has no value. A string is a device name that the
   * parser took for the option's value, as in `dmio status --watch data`.
   */
  watch?: number | string | true;
}

/** Registers `dmio status`. With `--check`, the options `--watch` and `--verbose` are ignored. */
export function addStatus(program: Command): void {
  const command = program
    .command('status')
    .summary('show the health of devices and their legs')
    .description(
      reflow(`
        Show the health of each device, the state of its legs, and the progress of any resync or scrub.
        If a device needs attention, the output includes the command to run next. If there are no devices, it
        names the mirrors on the disks of this host, and the commands that start them.

        A leg is in-sync (has all data), resyncing (is being brought up to date), failed (had an I/O
        error or was failed manually), missing (cannot be opened or identified) or stale (is present but
        out of date). A read-only mirror never resyncs, and shows a leg with some regions out of sync as
        partial, or as resyncing with --json.

        With --check, the exit status reports the worst state of all selected devices: 0 healthy, 10
        degraded or suspended, 11 starting or resyncing, 12 failed, 13 in sync but corrupt, mismatched or awaiting a
        scrub, 15 anything else that needs attention, such as a device that is set up to attach at boot but is
        not attached. If the daemon has no record of such a device, it counts as failed.
      `),
    )
    .argument('[NAME]', 'name of a device (default: all devices)')
    .option(
      '-v, --verbose',
      'also show region counts, a map of dirty and out-of-sync regions, and the attempts to re-add a leg',
    )
    .option(
      '--watch [SECONDS]',
      reflow(`
        refresh every SECONDS until interrupted; if the output is not a terminal, print only when the
        status changes (default: 1)
      `),
      (word) => (/^[\d.]+$/.test(word) ? parseIntervalOption(word) : word),
    )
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
    const context = new CommandContext(command);
    if (options.check === true) {
      await printCheck(context, name);
      return;
    }
    const isVerbose = options.verbose === true;
    const { watch: watchArg } = options;
    if (typeof watchArg === 'string' && name !== undefined) {
      command.error(`error: invalid --watch interval '${watchArg}': expected a number of seconds`);
    }
    if (watchArg !== undefined) {
      const deviceName = typeof watchArg === 'string' ? watchArg : name;
      await watch(context, deviceName, isVerbose, typeof watchArg === 'number' ? watchArg : 1);
      return;
    }
    await printStatus(context, name, isVerbose);
  });
}

async function printStatus(
  context: CommandContext,
  name: string | undefined,
  isVerbose: boolean,
): Promise<void> {
  const report = await context.call('status', { name, cells: getMapWidth(context, isVerbose) });
  const { mirrors, lines } =
    report.devices.length === 0 ? await findStoppedMirrors() : { mirrors: [], lines: [] };
  context.print({ ...report, ...(mirrors.length > 0 && { stoppedMirrors: mirrors }) }, [
    ...colorize(formatStatus(report.devices, isVerbose, getColumns())),
    ...lines,
  ]);
}

async function printCheck(context: CommandContext, name: string | undefined): Promise<void> {
  const report = await context.call('status', { name });
  context.print(report, formatCheck(report.devices));
  process.exitCode = getCheckExitCode(report.devices);
}

/**
 * Polls the status every `seconds` until interrupted.
 *
 * On a terminal without `--json`, redraws the full screen, and keeps retrying if the daemon becomes
 * unreachable after the first successful poll. Otherwise, prints each changed status (with
 * `--json`, every status) and fails on the first error.
 */
async function watch(
  context: CommandContext,
  name: string | undefined,
  isVerbose: boolean,
  seconds: number,
): Promise<void> {
  const isFullScreen = isTerminal(process.stdout) && !context.isJson;
  const daemon = context.connect();
  let screen: Screen | null = null;
  try {
    let previousText = '';
    do {
      const args = { name, cells: getMapWidth(context, isVerbose) };
      const report = await daemon.call('status', args).catch((error: unknown) => {
        if (screen === null) throw error;
        screen.showUnreachable(error);
      });
      if (report === undefined) continue;
      const lines = formatStatus(report.devices, isVerbose, getColumns());
      const text = lines.map(plainText).join('\n');
      if (isFullScreen) {
        screen ??= new Screen();
        screen.draw(({ columns }) => lines.flatMap((line) => wrapLine(columns, line)));
      } else if (context.isJson || text !== previousText) {
        context.print(report, previousText === '' ? [text] : ['', text]);
      }
      previousText = text;
    } while (await sleep(seconds * 1000, true));
  } finally {
    screen?.close();
    daemon.close();
  }
}

/**
 * Returns how many characters wide the daemon should make the region map, a one-line picture of
 * which parts of the mirror are dirty or out of sync. The map fills the terminal line after its
 * label, but has at least `MIN_CELLS` and at most `MAX_CELLS` characters. Returns undefined with
 * `--json` or without `--verbose`, because no map is shown then.
 */
function getMapWidth({ isJson }: CommandContext, isVerbose: boolean): number | undefined {
  if (!isVerbose || isJson) return undefined;
  return Math.max(MIN_CELLS, Math.min(MAX_CELLS, getColumns() - LABEL_WIDTH));
}

const LABEL_WIDTH = 12;
const MIN_CELLS = 16;
const MAX_CELLS = 1024;
