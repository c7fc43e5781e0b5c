/**
 * Connects dmiod's page in Cockpit, the web console for Linux servers, to the host. The page runs
 * in a browser, so it reaches the daemon's control socket and runs `dmio` through the user's
 * Cockpit session, with administrative access if the user has turned that on.
 */
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { PendingCalls } from '../client/pending-calls.ts';

/** The part of the channel API of Cockpit's base1/cockpit.js that this page uses. */
interface Channel {
  send(text: string): void;
  close(): void;
  addEventListener(type: 'message', listener: (event: unknown, text: string) => void): void;
  addEventListener(type: 'close', listener: (event: unknown, closeInfo: CloseInfo) => void): void;
}

/**
 * The reason why a channel closed or a process failed. `problem` is one of Cockpit's error codes.
 */
interface CloseInfo {
  readonly problem?: string;
  readonly message?: string;
}

declare const cockpit: {
  channel(options: Readonly<Record<string, string>>): Channel;
  spawn(args: readonly string[], options: Readonly<Record<string, string>>): Promise<string>;
};

const DEFAULT_CONTROL_SOCKET = '/run/dmiod/control.sock';

const PROBLEM_MESSAGES: Readonly<Record<string, string>> = {
  'access-denied':
    'Viewing mirrors requires administrative access. Turn it on at the top of the page.',
  'not-found': 'dmiod is not running. To start it, run: systemctl start dmiod',
  disconnected: 'The connection to this host was lost.',
};

/**
 * A client for the daemon's control protocol over a Cockpit channel. The first call opens the
 * channel, and the first call after a failure opens a new channel.
 */
export class CockpitClient {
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

  /**
   * Opens a stream to the Unix socket at `path`. A protocol violation closes the channel, and a
   * closed channel rejects all pending calls.
   */
  private openChannel(path: string): Channel {
    const channel = cockpit.channel({ payload: 'stream', unix: path, superuser: 'try' });
    channel.addEventListener('message', (_, text) => {
      const problem = this.calls.receive(text);
      if (problem !== null) channel.close();
    });
    channel.addEventListener('close', (_, closeInfo) => {
      this.channel = null;
      this.calls.rejectAll(formatCloseReason(closeInfo));
    });
    return channel;
  }
}

/**
 * Runs `dmio` on the host, with administrative access if the Cockpit session has it, and returns
 * the standard output.
 * @throws Error with the message that `dmio` or Cockpit reported.
 */
export async function runDmio(args: readonly string[]): Promise<string> {
  try {
    return await cockpit.spawn(['dmio', ...args], { superuser: 'try', err: 'message' });
  } catch (error) {
    throw new Error(formatCloseReason(error as CloseInfo).replace(/^dmio: /, ''));
  }
}

/**
 * Returns advice for a well-known Cockpit error code, and otherwise the reported message or the
 * code itself.
 */
function formatCloseReason({ problem = 'disconnected', message }: CloseInfo): string {
  return PROBLEM_MESSAGES[problem] ?? message ?? problem;
}

/**
 * Returns the path of the control socket as `dmio` would choose it: `$DMIO_CONTROL` in the
 * session's environment, or else the default.
 */
async function findControlSocket(): Promise<string> {
  const output = await cockpit
    .spawn(['printenv', 'DMIO_CONTROL'], { err: 'ignore' })
    .catch(() => '');
  return output.trim() === '' ? DEFAULT_CONTROL_SOCKET : output.trim();
}
