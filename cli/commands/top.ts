import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import type { StatsReport } from '../../core/control/status.ts';
import { reflow } from '../../core/control/reflow.ts';
import type { Connection } from '../client/connection.ts';
import { coloured } from '../terminal/color.ts';
import { Context, countOption, intervalOption, withExample } from '../context.ts';
import { countsSince, topLines } from '../format/stats.ts';
import type { Seen } from '../format/top.ts';
import { FIRST_VIEW, pressed, remembered, topFrame } from '../format/top.ts';
import type { Size } from '../terminal/screen.ts';
import { isTerminal, rampOf, Screen, sizeOf } from '../terminal/screen.ts';
import type { Line } from '../format/text.ts';

interface TopOptions {
  interval: number;
  count?: number;
}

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
    .option('--interval <SECONDS>', 'time between updates', intervalOption, 1)
    .option('--count <N>', 'exit after N updates (default: run until interrupted)', countOption);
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
    const context = new Context(command);
    const daemon = context.open();
    try {
      if (context.isJson) await printJson(context, daemon, interval, count);
      else if (isTerminal(process.stdout)) await drawScreen(daemon, interval, count);
      else await printBlocks(context, daemon, interval, count);
    } finally {
      daemon.close();
    }
  });
}

async function printJson(
  context: Context,
  daemon: Connection,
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

async function printBlocks(
  context: Context,
  daemon: Connection,
  interval: number,
  count: number,
): Promise<void> {
  let { stats: before } = await look(daemon);
  for (let done = 0; done < count; done += 1) {
    await sleep(interval * 1000);
    const { stats, devices } = await look(daemon);
    const lines = topLines(countsSince(before, stats), secondsOf(before, stats), devices);
    context.print(null, [new Date(stats.timeMs).toISOString(), ...lines, '']);
    before = stats;
  }
}

async function drawScreen(daemon: Connection, interval: number, count: number): Promise<void> {
  const first = await look(daemon);
  let before = first.stats;
  let seen: Seen = { devices: first.devices, counts: [], seconds: 0, history: new Map() };
  let view = FIRST_VIEW;
  const ramp = rampOf(process.env);
  const frame = (size: Size): readonly Line[] => topFrame(seen, view, { ...size, ramp });
  const screen = new Screen((key) => {
    view = pressed(view, key, seen);
    screen.redraw();
  });
  try {
    screen.draw(frame);
    for (let done = 0; done < count; done += 1) {
      await sleep(interval * 1000);
      const now = await look(daemon).catch((error: unknown) => screen.sayAway(error));
      if (now === undefined) continue;
      const [counts, seconds] = [countsSince(before, now.stats), secondsOf(before, now.stats)];
      const history = remembered(seen.history, counts, seconds);
      seen = { devices: now.devices, counts, seconds, history };
      before = now.stats;
      screen.draw(frame);
    }
  } finally {
    screen.close();
  }
  // Who asked for so many wants to read the last one.
  const last = frame(sizeOf(process.stdout)).slice(0, -1);
  process.stdout.write(`${coloured(last).join('\n').trimEnd()}\n`);
}

/** Both questions go out at once. */
async function look(
  daemon: Connection,
): Promise<{ readonly stats: StatsReport; readonly devices: Seen['devices'] }> {
  const [stats, { devices }] = await Promise.all([
    daemon.call('stats', { latencies: true }),
    daemon.call('status', {}),
  ]);
  return { stats, devices };
}

/** A clock that was set back must not make nonsense of a frame. */
function secondsOf(before: StatsReport, now: StatsReport): number {
  return Math.max(0.001, (now.timeMs - before.timeMs) / 1000);
}
