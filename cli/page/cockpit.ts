/** The daemon, through the session that the user has with Cockpit. */
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { Calls } from '../client/pending-calls.ts';

/** The little of Cockpit's base1/cockpit.js that is used here. */
interface Channel {
  send(text: string): void;
  close(): void;
  addEventListener(type: 'message', heard: (event: unknown, text: string) => void): void;
  addEventListener(type: 'close', heard: (event: unknown, how: Ending) => void): void;
}

interface Ending {
  readonly problem?: string;
  readonly message?: string;
}

declare const cockpit: {
  channel(options: Readonly<Record<string, string>>): Channel;
  spawn(words: readonly string[], options: Readonly<Record<string, string>>): Promise<string>;
};

const DEFAULT_CONTROL = '/run/dmiod/control.sock';

const WORDS: Readonly<Record<string, string>> = {
  'access-denied':
    'Viewing mirrors requires administrative access. Turn it on at the top of the page.',
  'not-found': 'dmiod is not running. To start it, run: systemctl start dmiod',
  disconnected: 'The connection to this host was lost.',
};

/** After a failure the next call connects anew. */
export class Daemon {
  private readonly calls = new Calls();
  private channel: Channel | null = null;
  private control: Promise<string> | null = null;

  /** @throws ControlError the daemon's, or `unreachable` */
  async call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    this.control ??= controlPath();
    const path = await this.control;
    const channel = (this.channel ??= this.connected(path));
    return this.calls.call(command, args, (line) => channel.send(line));
  }

  private connected(path: string): Channel {
    const channel = cockpit.channel({ payload: 'stream', unix: path, superuser: 'try' });
    channel.addEventListener('message', (_, text) => {
      const problem = this.calls.take(text);
      if (problem !== null) channel.close();
    });
    channel.addEventListener('close', (_, ending) => {
      this.channel = null;
      this.calls.fail(wordsOf(ending));
    });
    return channel;
  }
}

/** A command as in a terminal, by whoever is at the page: what it prints. @throws with what it complains of */
export async function dmio(words: readonly string[]): Promise<string> {
  try {
    return await cockpit.spawn(['dmio', ...words], { superuser: 'try', err: 'message' });
  } catch (error) {
    throw new Error(wordsOf(error as Ending).replace(/^dmio: /, ''));
  }
}

function wordsOf({ problem = 'disconnected', message }: Ending): string {
  return WORDS[problem] ?? message ?? problem;
}

/** As `dmio` finds it. */
async function controlPath(): Promise<string> {
  const said = await cockpit.spawn(['printenv', 'DMIO_CONTROL'], { err: 'ignore' }).catch(() => '');
  return said.trim() === '' ? DEFAULT_CONTROL : said.trim();
}
