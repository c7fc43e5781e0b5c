/** The daemon, through the session that the user has with Cockpit. */
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { PendingCalls } from '../client/pending-calls.ts';

/** The little of Cockpit's base1/cockpit.js that is used here. */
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

const PROBLEM_MESSAGES: Readonly<Record<string, string>> = {
  'access-denied':
    'Viewing mirrors requires administrative access. Turn it on at the top of the page.',
  'not-found': 'dmiod is not running. To start it, run: systemctl start dmiod',
  disconnected: 'The connection to this host was lost.',
};

/** After a failure the next call connects anew. */
export class CockpitClient {
  private readonly calls = new PendingCalls();
  private channel: Channel | null = null;
  private control: Promise<string> | null = null;

  /** @throws ControlError the daemon's, or `unreachable` */
  async call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    this.control ??= findControlSocket();
    const path = await this.control;
    const channel = (this.channel ??= this.openChannel(path));
    return this.calls.call(command, args, (line) => channel.send(line));
  }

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

/** A command as in a terminal, by whoever is at the page: what it prints. @throws with what it complains of */
export async function runDmio(args: readonly string[]): Promise<string> {
  try {
    return await cockpit.spawn(['dmio', ...args], { superuser: 'try', err: 'message' });
  } catch (error) {
    throw new Error(formatCloseReason(error as CloseInfo).replace(/^dmio: /, ''));
  }
}

function formatCloseReason({ problem = 'disconnected', message }: CloseInfo): string {
  return PROBLEM_MESSAGES[problem] ?? message ?? problem;
}

/** As `dmio` finds it. */
async function findControlSocket(): Promise<string> {
  const output = await cockpit
    .spawn(['printenv', 'DMIO_CONTROL'], { err: 'ignore' })
    .catch(() => '');
  return output.trim() === '' ? DEFAULT_CONTROL_SOCKET : output.trim();
}
