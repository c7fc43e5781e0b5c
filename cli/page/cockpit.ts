/**
 * Connects dmiod's page in Cockpit, the web console for Linux servers, to the host. The page runs
 * in a browser, so it reaches the daemon's control socket and runs `dmio` through the user's
 * Cockpit session, with administrative access if the user has turned that on.
 */
import { fallBackOn, isOperationalError } from '../../core/base/expected-errors.ts';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { fromReplyError, parseJson, type ReplyError } from '../../core/control/reply.ts';
import { PendingCalls } from '../client/pending-calls.ts';

/** The part of the channel API of Cockpit's base1/cockpit.js that this page uses. */
interface Channel {
  send(text: string): void;
  close(): void;
  addEventListener(type: 'message', listener: (event: unknown, text: string) => void): void;
  addEventListener(type: 'close', listener: (event: unknown, closeInfo: CloseInfo) => void): void;
}

interface CloseInfo {
  readonly problem?: string;
  readonly message?: string;
}

declare const cockpit: {
  channel(options: Readonly<Record<string, string>>): Channel;
  spawn(args: readonly string[], options: Readonly<Record<string, string>>): Promise<string>;
};

const DEFAULT_CONTROL_SOCKET = '/run/dmiod/control.sock';

/**
 * A client for the daemon's control protocol over a Cockpit channel. The first call opens the
 * channel, and the first call after a failure opens a new channel.
 */
export class CockpitClient {
  /** Cockpit's error code, such as `access-denied`, if the channel is closed. Otherwise null. */
  closeProblem: string | null = null;
  private readonly calls = new PendingCalls();
  private channel: Channel | null = null;
  /** The path of the control socket, which is looked up once. */
  private control: Promise<string> | null = null;

  /**
   * Sends a command and returns the daemon's result.
   * @throws ControlError with the daemon's error, or with code `unreachable` if the
   *   channel closes.
   */
  async call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    this.control ??= findControlSocket();
    const path = await this.control;
    const channel = (this.channel ??= this.openChannel(path));
    return this.calls.call(command, args, (line) => channel.send(line));
  }

  private openChannel(path: string): Channel {
    this.closeProblem = null;
    const channel = cockpit.channel({ payload: 'stream', unix: path, superuser: 'try' });
    channel.addEventListener('message', (_, text) => {
      const problem = this.calls.receive(text);
      if (problem !== null) channel.close();
    });
    channel.addEventListener('close', (_, { problem = 'disconnected', message }) => {
      this.channel = null;
      this.closeProblem = problem;
      this.calls.rejectAll(message ?? problem);
    });
    return channel;
  }
}

/**
 * Runs `dmio` on the host, with administrative access if the Cockpit session has it, and returns
 * the command's JSON result and the warnings in that result. No shell is involved.
 * @throws ControlError with the error that `dmio` reported, or Error if `dmio` could not run.
 */
export async function runDmio(
  args: readonly string[],
): Promise<{ readonly result: unknown; readonly warnings: readonly string[] }> {
  let output: string;
  // Cockpit's own promise class never settles if a `catch` callback throws, so use `await`.
  try {
    output = await cockpit.spawn(['dmio', '--json', ...args], { superuser: 'try', err: 'message' });
  } catch (closeInfo) {
    throw parseDmioError(closeInfo as CloseInfo);
  }
  const result: unknown = JSON.parse(output);
  const { warnings = [], warning = null } = result as {
    readonly warnings?: readonly string[];
    readonly warning?: string | null;
  };
  return { result, warnings: warning === null ? warnings : [warning] };
}

/**
 * Runs a program on the host without a shell, and returns its standard output.
 * @throws Error if the program cannot run or fails.
 */
export async function runProgram(args: readonly string[]): Promise<string> {
  try {
    return await cockpit.spawn(args, { superuser: 'try', err: 'message' });
  } catch (closeInfo) {
    const { problem = 'unknown error', message = '' } = closeInfo as CloseInfo;
    throw new Error(`${args[0] ?? ''} failed: ${message === '' ? problem : message}`, {
      cause: closeInfo,
    });
  }
}

function parseDmioError({ problem, message = '' }: CloseInfo): Error {
  const lastLine = message.trim().split('\n').at(-1) ?? '';
  const reply = parseJson(lastLine) as { error?: ReplyError } | null | undefined;
  if (reply?.error !== undefined) return fromReplyError(reply.error);
  return new Error(`Cannot run dmio: ${message === '' ? (problem ?? 'unknown error') : message}`);
}

/**
 * Returns the path of the control socket as `dmio` would choose it: `$DMIO_CONTROL` in the
 * session's environment, or else the default.
 */
async function findControlSocket(): Promise<string> {
  const output = await cockpit
    .spawn(['printenv', 'DMIO_CONTROL'], { err: 'ignore' })
    .catch(fallBackOn(isOperationalError, ''));
  return output.trim() === '' ? DEFAULT_CONTROL_SOCKET : output.trim();
}
