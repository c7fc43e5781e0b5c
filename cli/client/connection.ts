/**
 * The client for the daemon's control socket, the Unix socket through which `dmio` sends commands
 * to dmiod. Requests and replies are lines of JSON (see core/control/messages.ts).
 */
import { connect } from 'node:net';
import type { Socket } from 'node:net';
import type { CommandArgs, CommandName, CommandResults } from '../../core/control/commands.ts';
import { PendingCalls } from './pending-calls.ts';

/**
 * A connection to the daemon that can carry many commands, including concurrent ones. The first
 * call opens the socket, and the first call after a connection failure opens a new socket. An open
 * socket keeps the process alive until `close` is called.
 */
export class ControlConnection {
  private readonly socketPath: string;
  private readonly calls = new PendingCalls();
  private socket: Socket | null = null;

  constructor(socketPath: string) {
    this.socketPath = socketPath;
  }

  /**
   * Sends a command and returns the daemon's result.
   * @throws ControlError with the daemon's error, or with code `unreachable` if the
   *   connection fails.
   */
  call<C extends CommandName>(command: C, args: CommandArgs<C>): Promise<CommandResults[C]> {
    const socket = (this.socket ??= this.openSocket());
    return this.calls.call(command, args, (line) => socket.write(line));
  }

  /** Closes the socket. Calls still waiting for a reply fail with the error code `unreachable`. */
  close(): void {
    this.socket?.destroy();
  }

  private openSocket(): Socket {
    const socket = connect(this.socketPath);
    socket.setEncoding('utf8');
    socket.on('error', ({ code = '', message }: NodeJS.ErrnoException) =>
      this.fail(CONNECT_ERROR_MESSAGES[code] ?? message),
    );
    socket.on('close', () => {
      if (this.socket === socket) this.fail('the connection was closed without a reply');
    });
    socket.on('data', (chunk: string) => {
      const protocolError = this.calls.receive(chunk);
      if (protocolError !== null) this.fail(protocolError);
    });
    return socket;
  }

  fail(reason: string): void {
    this.socket?.destroy();
    this.socket = null;
    this.calls.rejectAll(`cannot reach dmiod at ${this.socketPath}: ${reason}`);
  }
}

/**
 * Opens a connection, sends one command, closes the connection, and returns the result.
 * @throws ControlError with the daemon's error, or with code `unreachable` if the
 *   connection fails or the daemon does not answer within `timeoutMs`.
 */
export async function call<C extends CommandName>(
  socketPath: string,
  command: C,
  args: CommandArgs<C>,
  timeoutMs?: number,
): Promise<CommandResults[C]> {
  const connection = new ControlConnection(socketPath);
  const timer =
    timeoutMs === undefined
      ? undefined
      : setTimeout(() => connection.fail('the daemon does not answer'), timeoutMs);
  try {
    return await connection.call(command, args);
  } finally {
    clearTimeout(timer);
    connection.close();
  }
}

const CONNECT_ERROR_MESSAGES: Readonly<Record<string, string>> = {
  ENOENT:
    'the socket does not exist. If the daemon is running, check the path or restart it. To start the daemon, run: systemctl start dmiod',
  ECONNREFUSED: 'connection refused. To start the daemon, run: systemctl start dmiod',
  EACCES:
    'permission denied. Run dmio with sudo, or join the group dmiod-monitor for read-only commands',
};
