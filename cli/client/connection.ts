/** Requests to the daemon's control socket. */
import { connect } from 'node:net';
import type { Socket } from 'node:net';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/messages.ts';
import { PendingCalls } from './pending-calls.ts';

/** For who asks again and again. The process lives until it is closed. After a failure the next call connects anew. */
export class ControlConnection {
  private readonly socketPath: string;
  private readonly calls = new PendingCalls();
  private socket: Socket | null = null;

  constructor(socketPath: string) {
    this.socketPath = socketPath;
  }

  /**
   * Sends a command and waits for its reply.
   * @throws ControlError the daemon's, or `unreachable`
   */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    const socket = (this.socket ??= this.openSocket());
    return this.calls.call(command, args, (line) => socket.write(line));
  }

  close(): void {
    this.socket?.destroy();
  }

  private openSocket(): Socket {
    const socket = connect(this.socketPath);
    socket.setEncoding('utf8');
    socket.on('error', (error) => this.fail(formatConnectError(error)));
    socket.on('close', () => {
      if (this.socket === socket) this.fail('the connection was closed without a reply');
    });
    socket.on('data', (chunk: string) => {
      const protocolError = this.calls.receive(chunk);
      if (protocolError !== null) this.fail(protocolError);
    });
    return socket;
  }

  private fail(reason: string): void {
    this.socket?.destroy();
    this.socket = null;
    this.calls.rejectAll(`cannot reach dmiod at ${this.socketPath}: ${reason}`);
  }
}

/** One command, on a connection of its own. */
export async function call<C extends CommandName>(
  socketPath: string,
  command: C,
  args: CommandArgs<C>,
): Promise<CommandResults[C]> {
  const connection = new ControlConnection(socketPath);
  try {
    return await connection.call(command, args);
  } finally {
    connection.close();
  }
}

const CONNECT_ERROR_MESSAGES: Readonly<Record<string, string>> = {
  ENOENT: 'the socket does not exist. To start the daemon, run: systemctl start dmiod',
  ECONNREFUSED: 'connection refused. To start the daemon, run: systemctl start dmiod',
  EACCES: "permission denied. Run dmio with sudo, or as a member of the socket's group",
};

function formatConnectError(error: NodeJS.ErrnoException): string {
  return CONNECT_ERROR_MESSAGES[error.code ?? ''] ?? error.message;
}
