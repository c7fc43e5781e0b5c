/** How far the copies of a device are, in one line on stderr of a terminal; elsewhere not a word. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import type { ControlConnection } from '../client/connection.ts';
import type { CommandContext } from '../context.ts';
import { isTerminal, ProgressLine } from './screen.ts';
import { formatProgress } from '../format/text.ts';

const POLL_INTERVAL_MS = 250;

/** Nobody is shown anything where a program reads, or a file is written. */
export function shouldShowProgress({ isJson }: CommandContext): boolean {
  return isTerminal(process.stderr) && !isJson;
}

/** A command that takes its time. */
export async function callWithProgress<C extends CommandName>(
  context: CommandContext,
  command: C,
  args: CommandArgs<C> & { readonly name: string },
): Promise<CommandResults[C]> {
  if (!shouldShowProgress(context)) return context.call(command, args);
  const daemon = context.connect();
  const answer = daemon.call(command, args);
  let isSettled = false;
  const settled = answer.then(
    () => (isSettled = true),
    () => (isSettled = true),
  );
  const line = new ProgressLine();
  try {
    // A pause first: what is over at once needs no bar.
    while (!isSettled) {
      await Promise.race([
        settled,
        waitForNextPoll().then(() => showResyncProgress(daemon, args.name, line)),
      ]);
    }
    return await answer;
  } finally {
    line.close();
    daemon.close();
  }
}

/** Until nothing is copied any more. What was asked is done, so Ctrl-C is no failure: `&&` goes on. */
export async function showProgressUntilSynced(
  context: CommandContext,
  name: string,
): Promise<void> {
  if (!shouldShowProgress(context)) return;
  const daemon = context.connect();
  process.once('SIGINT', () => process.exit());
  const line = new ProgressLine();
  try {
    while (await showResyncProgress(daemon, name, line)) await waitForNextPoll();
  } finally {
    line.close();
    daemon.close();
  }
}

const waitForNextPoll = (): Promise<void> => sleep(POLL_INTERVAL_MS, undefined, { ref: false });

/** False: there are none, they are paused, or nobody knows. */
async function showResyncProgress(
  daemon: ControlConnection,
  name: string,
  line: ProgressLine,
): Promise<boolean> {
  const report = await daemon.call('status', { name }).catch(() => null);
  const device = report?.devices[0];
  if (device === undefined) return false;
  const { state, resync } = device;
  const prefix = `${name}: ${state}  `;
  line.show((columns) =>
    resync === null ? prefix : prefix + formatProgress(resync, columns - prefix.length),
  );
  // One that has just begun has not said yet how far it is.
  return resync === null ? state === 'resyncing' : !resync.paused;
}
