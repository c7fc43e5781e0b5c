/** How far the copies of a device are, in one line on stderr of a terminal; elsewhere not a word. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import type { Connection } from '../client/connection.ts';
import type { Context } from '../context.ts';
import { isTerminal, ProgressLine } from './screen.ts';
import { progressText } from '../format/text.ts';

const LOOK_EVERY_MS = 250;

/** Nobody is shown anything where a program reads, or a file is written. */
export function isShown({ isJson }: Context): boolean {
  return isTerminal(process.stderr) && !isJson;
}

/** A command that takes its time. */
export async function callShown<C extends CommandName>(
  context: Context,
  command: C,
  args: CommandArgs<C> & { readonly name: string },
): Promise<CommandResults[C]> {
  if (!isShown(context)) return context.call(command, args);
  const daemon = context.open();
  const answer = daemon.call(command, args);
  let isOver = false;
  const over = answer.then(
    () => (isOver = true),
    () => (isOver = true),
  );
  const line = new ProgressLine();
  try {
    // A pause first: what is over at once needs no bar.
    while (!isOver) {
      await Promise.race([over, pause().then(() => showCopies(daemon, args.name, line))]);
    }
    return await answer;
  } finally {
    line.close();
    daemon.close();
  }
}

/** Until nothing is copied any more. What was asked is done, so Ctrl-C is no failure: `&&` goes on. */
export async function showUntilCopied(context: Context, name: string): Promise<void> {
  if (!isShown(context)) return;
  const daemon = context.open();
  process.once('SIGINT', () => process.exit());
  const line = new ProgressLine();
  try {
    while (await showCopies(daemon, name, line)) await pause();
  } finally {
    line.close();
    daemon.close();
  }
}

const pause = (): Promise<void> => sleep(LOOK_EVERY_MS, undefined, { ref: false });

/** False: there are none, they are paused, or nobody knows. */
async function showCopies(daemon: Connection, name: string, line: ProgressLine): Promise<boolean> {
  const report = await daemon.call('status', { name }).catch(() => null);
  const device = report?.devices[0];
  if (device === undefined) return false;
  const { state, resync } = device;
  const words = `${name}: ${state}  `;
  line.show((columns) =>
    resync === null ? words : words + progressText(resync, columns - words.length),
  );
  // One that has just begun has not said yet how far it is.
  return resync === null ? state === 'resyncing' : !resync.paused;
}
