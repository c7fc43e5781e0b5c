import { setTimeout as sleep } from 'node:timers/promises';
import type { Command } from 'commander';
import type { StatsReport } from '../../core/control/status.ts';
import type { Connection } from '../client.ts';
import { coloured } from '../colour.ts';
import { Context, countOption, intervalOption, withExample } from '../context.ts';
import { countsSince, topLines } from '../format-stats.ts';
import type { Seen } from '../format-top.ts';
import { FIRST_VIEW, pressed, remembered, topFrame } from '../format-top.ts';
import type { Size } from '../screen.ts';
import { isTerminal, rampOf, Screen, sizeOf } from '../screen.ts';
import type { Line } from '../text.ts';

interface TopOptions {
  interval: number;
  count?: number;
}

export function addTop(program: Command): void {
  const command = program
    .command('top')
    .description('watch what devices and legs do; without a terminal, a block after the other')
    .option('--interval <S>', 'seconds between two looks', intervalOption, 1)
    .option('--count <N>', 'end after N of them', countOption);
  command.addHelpText(
    'after',
    `
Each line has what was read and written lately, in how many requests, how long half of them and 99 of 100 took
at most, and the throughput since top was started. Keys:
  q              quit
  s              sort by name, throughput, latency or state
  up, down       choose a device
  Enter or 1-9   one device, with each operation of each leg
  Esc            back to all`,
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
