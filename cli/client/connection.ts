/** Requests to the daemon's control socket. */
import { connect } from 'node:net';
import type { Socket } from 'node:net';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { Calls } from './pending-calls.ts';

/** For who asks again and again. The process lives until it is closed. After a failure the next call connects anew. */
export class Connection {
  private readonly control: string;
  private readonly calls = new Calls();
  private socket: Socket | null = null;

  constructor(control: string) {
    this.control = control;
  }

  /**
   * Sends a command and waits for its reply.
   * @throws ControlError the daemon's, or `unreachable`
   */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    const socket = (this.socket ??= this.connected());
    return this.calls.call(command, args, (line) => socket.write(line));
  }

  close(): void {
    this.socket?.destroy();
  }

  private connected(): Socket {
    const socket = connect(this.control);
    socket.setEncoding('utf8');
    socket.on('error', (error) => this.fail(wordsOf(error)));
    socket.on('close', () => {
      if (this.socket === socket) this.fail('the connection was closed without a reply');
    });
    socket.on('data', (part: string) => {
      const problem = this.calls.take(part);
      if (problem !== null) this.fail(problem);
    });
    return socket;
  }

  private fail(why: string): void {
    this.socket?.destroy();
    this.socket = null;
    this.calls.fail(`cannot reach dmiod at ${this.control}: ${why}`);
  }
}

/** One command, on a connection of its own. */
export async function call<C extends CommandName>(
  control: string,
  command: C,
  args: CommandArgs<C>,
): Promise<CommandResults[C]> {
  const connection = new Connection(control);
  try {
    return await connection.call(command, args);
  } finally {
    connection.close();
  }
}

const WORDS: Readonly<Record<string, string>> = {
  ENOENT: 'the socket does not exist. To start the daemon, run: systemctl start dmiod',
  ECONNREFUSED: 'connection refused. To start the daemon, run: systemctl start dmiod',
  EACCES: "permission denied. Run dmio with sudo, or as a member of the socket's group",
};

function wordsOf(error: NodeJS.ErrnoException): string {
  return WORDS[error.code ?? ''] ?? error.message;
}
