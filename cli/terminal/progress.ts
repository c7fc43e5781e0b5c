/**
 * Shows the progress of a mirror's resync while a `dmio` command waits. The progress is polled from
 * the daemon and drawn as one line on standard error, and only if standard error is a terminal.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { fallBackOn } from '../../core/base/expected-errors.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { isControlError } from '../../core/control/error.ts';
import type { ControlConnection } from '../client/connection.ts';
import type { CommandContext } from '../client/context.ts';
import { isTerminal, ProgressLine } from './screen.ts';
import { formatProgress } from '../format/text.ts';

const POLL_INTERVAL_MS = 250;

/**
 * Returns true if standard error is a terminal and `--json` was not given, so that progress never
 * reaches a program or a log file.
 */
export function shouldShowProgress({ isJson }: CommandContext): boolean {
  return isTerminal(process.stderr) && !isJson;
}

/**
 * Sends a long-running command to the daemon and returns the result. If `shouldShowProgress` is
 * true, shows the state and resync progress of the device `args.name` while the command runs, and
 * erases that line afterward.
 */
export async function callWithProgress<C extends CommandName>(
  context: CommandContext,
  command: C,
  args: CommandArgs<C> & { readonly name: string },
): Promise<CommandResults[C]> {
  if (!shouldShowProgress(context)) return context.call(command, args);
  const daemon = context.connect();
  const answer = daemon.call(command, args);
  let isSettled = false;
  const settled = Promise.allSettled([answer]).then(() => (isSettled = true));
  const line = new ProgressLine();
  try {
    // Wait before the first poll, so that a command that finishes quickly shows no progress line.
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

/** Waits for one polling interval. The timer does not keep the process alive. */
const waitForNextPoll = (): Promise<void> => sleep(POLL_INTERVAL_MS, undefined, { ref: false });

async function showResyncProgress(
  daemon: ControlConnection,
  name: string,
  line: ProgressLine,
): Promise<void> {
  const report = await daemon.call('status', { name }).catch(fallBackOn(isControlError, null));
  const device = report?.devices[0];
  if (device === undefined) return;
  const { state, resync } = device;
  const prefix = `${name}: ${state}  `;
  line.show((columns) =>
    resync === null ? prefix : prefix + formatProgress(resync, columns - prefix.length),
  );
}
