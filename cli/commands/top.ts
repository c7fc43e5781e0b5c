/*
 * `dmio top` shows live throughput and latency for each device and each leg. The daemon reports
 * cumulative counters, so this command samples the counters once per interval and displays the
 * difference. cli/format/top.ts renders the screen.
 *
 * In the functions below, `interval` is in seconds and `count` is the number of updates, which can
 * be infinite.
 */

import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import type { StatsReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import type { ControlConnection } from '../client/connection.ts';
import { colorize } from '../terminal/color.ts';
import {
  CommandContext,
  parseCountOption,
  parseIntervalOption,
  withExample,
} from '../client/context.ts';
import { diffStats, formatTopBatch } from '../format/stats.ts';
import type { TopModel } from '../format/top.ts';
import { INITIAL_VIEW, handleKey, appendHistory, renderTopFrame } from '../format/top.ts';
import { isTerminal, pickSparklineRamp, Screen, getTerminalSize } from '../terminal/screen.ts';
import type { Line } from '../format/text.ts';
import type { TerminalSize } from '../format/text.ts';

interface TopOptions {
  interval: number;
  count?: number;
}

/**
 * Registers `dmio top`, which prints JSON, draws a full-screen display or prints plain tables,
 * depending on `--json` and on whether standard output is a terminal.
 */
export function addTop(program: Command): void {
  const command = program
    .command('top')
    .summary('show live throughput and latency')
    .description(
      reflow(`
        Show the throughput, request rate, and median (p50) and 99th percentile (p99) latency of each
        device and leg during the last interval, with a graph of recent throughput. If the output is not
        a terminal, print one report per interval, like iostat.
      `),
    )
    .option('--interval <SECONDS>', 'time between updates', parseIntervalOption, 1)
    .option(
      '--count <N>',
      'exit after N updates (default: run until interrupted)',
      parseCountOption,
    );
  command.addHelpText(
    'after',
    `
Keys:
  q              quit
  s              sort by name, throughput, latency or state
  up, down       select a device
  Enter or 1-9   show per-leg, per-operation details of one device
  Esc            return to the list of devices`,
  );
  withExample(command, 'dmio top', 'dmio top --count 1 --interval 5');
  command.action(async ({ interval, count = Infinity }: TopOptions) => {
    const context = new CommandContext(command);
    const daemon = context.connect();
    try {
      if (context.isJson) await printJson(context, daemon, interval, count);
      else if (isTerminal(process.stdout)) await drawScreen(daemon, interval, count);
      else await printTables(context, daemon, interval, count);
    } finally {
      daemon.close();
    }
  });
}

async function printJson(
  context: CommandContext,
  daemon: ControlConnection,
  interval: number,
  count: number,
): Promise<void> {
  let before = await daemon.call('stats', {});
  for (let done = 0; done < count; done += 1) {
    await sleep(interval * 1000);
    const now = await daemon.call('stats', {});
    context.print({ before, now }, []);
    before = now;
  }
}

async function printTables(
  context: CommandContext,
  daemon: ControlConnection,
  interval: number,
  count: number,
): Promise<void> {
  let { stats: before } = await fetchSample(daemon);
  for (let done = 0; done < count; done += 1) {
    await sleep(interval * 1000);
    const { stats, devices } = await fetchSample(daemon);
    const lines = formatTopBatch(
      diffStats(before, stats),
      getElapsedSeconds(before, stats),
      devices,
    );
    context.print(null, [new Date(stats.timeMs).toISOString(), ...lines, '']);
    before = stats;
  }
}

async function drawScreen(
  daemon: ControlConnection,
  interval: number,
  count: number,
): Promise<void> {
  const first = await fetchSample(daemon);
  let before = first.stats;
  let model: TopModel = { devices: first.devices, counts: [], seconds: 0, history: new Map() };
  let view = INITIAL_VIEW;
  const ramp = pickSparklineRamp(process.env);
  const frame = (size: TerminalSize): readonly Line[] =>
    renderTopFrame(model, view, { ...size, ramp });
  const screen = new Screen((key) => {
    view = handleKey(view, key, model);
    screen.redraw();
  });
  try {
    screen.draw(frame);
    for (let done = 0; done < count; done += 1) {
      await sleep(interval * 1000);
      const now = await fetchSample(daemon).catch((error: unknown) =>
        screen.showUnreachable(error),
      );
      if (now === undefined) continue;
      const counts = diffStats(before, now.stats);
      const seconds = getElapsedSeconds(before, now.stats);
      const history = appendHistory(model.history, counts, seconds);
      model = { devices: now.devices, counts, seconds, history };
      before = now.stats;
      screen.draw(frame);
    }
  } finally {
    screen.close();
  }
  // Closing the screen erases the display. Print the final frame again, without the key help, so
  // that the result of `--count` stays visible.
  const last = frame(getTerminalSize(process.stdout)).slice(0, -1);
  process.stdout.write(`${colorize(last).join('\n').trimEnd()}\n`);
}

async function fetchSample(
  daemon: ControlConnection,
): Promise<{ readonly stats: StatsReport; readonly devices: TopModel['devices'] }> {
  const [stats, { devices }] = await Promise.all([
    daemon.call('stats', { latencies: true }),
    daemon.call('status', {}),
  ]);
  return { stats, devices };
}

/**
 * Returns the seconds between two samples. The result is at least 0.001, so that rates stay finite
 * and nonnegative if the clock is set back.
 */
function getElapsedSeconds(before: StatsReport, now: StatsReport): number {
  return Math.max(0.001, (now.timeMs - before.timeMs) / 1000);
}
