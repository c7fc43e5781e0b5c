/**
 * Serves the control socket, the Unix socket through which `dmio` sends commands to the daemon.
 *
 * Each request and each reply is one line of JSON (core/control/messages.ts). The requests of one
 * connection run concurrently, and a reply carries the ID of its request.
 */
import { setMaxListeners } from 'node:events';
import { createServer } from 'node:net';
import type { Server, Socket } from 'node:net';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import type { Log } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import {
  extractRequestId,
  MAX_REQUEST_BYTES,
  parseRequest,
} from '../../../core/control/messages.ts';
import type { ControlRequest } from '../../../core/control/messages.ts';
import { encodeLine, toReplyError } from '../../../core/control/reply.ts';
import type { Reply } from '../../../core/control/reply.ts';
import { getSocketFd } from '../../nbd/server/socket-handoff.ts';
import { removeStaleSocket, listenWithMode } from '../../nbd/server/unix-socket.ts';
import { systemCalls } from '../../host/os/syscalls.ts';
import { describeError } from '../../host/os/system-error.ts';

/** Only the daemon's user, normally root, and its group may connect. */
const SOCKET_MODE = 0o660;
/** Enough for a backup, a replication and a `dmio wait` on each of 500 devices. */
export const DEFAULT_CONTROL_CONNECTIONS = 2048;
/** This many clients beyond the limit are accepted, but only to send them an error. */
const MAX_REJECTED_CLIENTS = 64;
/** A rejected client is disconnected if it sends no request within this time. */
const REJECT_TIMEOUT_MS = 5000;
/**
 * The interval for checking whether a client that has half-closed its connection is still waiting
 * for replies.
 */
const HANGUP_POLL_MS = 1000;
/**
 * The limit on concurrent requests per connection. Requests such as `wait` can stay in flight for a
 * long time.
 */
const MAX_REQUESTS_PER_CLIENT = 32;

/**
 * Returns the result of a request, or rejects with a ControlError. `signal` is aborted when the
 * client disconnects or the daemon shuts down, and a handler that is only waiting for something
 * must then stop waiting.
 */
export type CommandHandler = (request: ControlRequest, signal: AbortSignal) => Promise<unknown>;

/** Accepts clients on the control socket and passes their requests to a `CommandHandler`. */
export class ControlServer {
  private readonly server: Server;
  private readonly path: string;
  private readonly log: Log;
  private readonly handle: CommandHandler;
  /**
   * Maps each client to a function that aborts the client's waiting requests and disconnects the
   * client after its last reply.
   */
  private readonly clients = new Map<Socket, () => void>();
  private inFlight = 0;
  private isDraining = false;
  private onDrained: () => void = () => undefined;

  private constructor(path: string, log: Log, handle: CommandHandler, getLimit: () => number) {
    this.path = path;
    this.log = log;
    this.handle = handle;
    this.server = createServer({ allowHalfOpen: true }, (socket) => {
      // Ignore socket errors without logging them, because it is normal for a client to disconnect
      // abruptly.
      socket.on('error', () => undefined);
      socket.setEncoding('utf8');
      const limit = getLimit();
      this.server.maxConnections = limit + MAX_REJECTED_CLIENTS;
      if (this.isDraining) {
        const reason = `the daemon on ${path} is shutting down`;
        this.rejectConnection(socket, new ControlError('unreachable', reason));
      } else if (this.clients.size >= limit) {
        const reason = `the daemon is busy: ${this.clients.size} clients are connected to ${path}. To allow more, raise control-connections in [limits] of dmiod.toml`;
        this.rejectConnection(socket, new ControlError('busy', reason));
      } else this.serve(socket);
    });
  }

  /**
   * Starts listening at `path`, replacing a stale socket that a dead daemon left behind.
   * @param getLimit returns the current limit on connected clients
   * @throws ControlError with code `address-in-use` if another daemon is listening there, and
   *   otherwise with code `io`
   */
  static async listen(
    path: string,
    log: Log,
    handle: CommandHandler,
    getLimit = (): number => DEFAULT_CONTROL_CONNECTIONS,
  ): Promise<ControlServer> {
    await removeStaleSocket(path, 'control socket');
    const control = new ControlServer(path, log, handle, getLimit);
    try {
      await listenWithMode(control.server, path, SOCKET_MODE);
    } catch (error) {
      throw new ControlError(
        'io',
        `cannot listen on control socket ${path}: ${describeError(error)}`,
      );
    }
    // Ignore a failed accept (for example EMFILE), because the next one may succeed.
    control.server.on('error', () => undefined);
    return control;
  }

  /** Closes and removes the listening socket, but leaves existing connections open. */
  close(): void {
    this.server.close();
  }

  /**
   * Refuses new clients and requests, aborts the signal of each request in flight, and disconnects
   * each client after its last reply. Resolves when all replies have been sent.
   */
  async drain(): Promise<void> {
    this.isDraining = true;
    for (const disconnect of this.clients.values()) disconnect();
    if (this.inFlight === 0) return;
    await new Promise<void>((onDrained) => {
      this.onDrained = onDrained;
    });
  }

  /**
   * Reads the requests of one client and sends the replies, until either side closes the
   * connection. A request beyond MAX_REQUESTS_PER_CLIENT gets a `busy` error. An overlong line gets
   * an error and ends the connection. A client that closes only its sending side still gets the
   * outstanding replies.
   */
  private serve(socket: Socket): void {
    const abortController = new AbortController();
    setMaxListeners(MAX_REQUESTS_PER_CLIENT, abortController.signal);
    let inFlight = 0;
    let isClosing = false;
    const send = (reply: Reply): void => {
      // Apply backpressure: stop reading requests until the client has read the pending replies.
      if (!socket.destroyed && !socket.write(encodeLine(reply))) socket.pause();
    };
    const lines = new LineReader(MAX_REQUEST_BYTES, (line) => {
      if (isClosing) return;
      if (inFlight >= MAX_REQUESTS_PER_CLIENT) {
        const error = new ControlError(
          'busy',
          `too many concurrent requests on this connection (maximum ${MAX_REQUESTS_PER_CLIENT})`,
        );
        send({ id: extractRequestId(line), error: toReplyError(error) });
        return;
      }
      inFlight += 1;
      this.inFlight += 1;
      void this.handleLine(line, abortController.signal).then((reply) => {
        inFlight -= 1;
        this.inFlight -= 1;
        send(reply);
        if (isClosing && inFlight === 0) socket.destroySoon();
        if (this.inFlight === 0) this.onDrained();
      });
    });
    this.clients.set(socket, () => {
      isClosing = true;
      abortController.abort();
      if (inFlight === 0) socket.destroySoon();
    });
    socket.on('drain', () => socket.resume());
    socket.on('data', (text: string) => {
      if (lines.push(text)) return;
      const error = new ControlError(
        'bad-request',
        `the request is too long (maximum ${MAX_REQUEST_BYTES} bytes)`,
      );
      send({ id: null, error: toReplyError(error) });
      socket.destroySoon();
    });
    socket.on('end', () => {
      // Terminate the last request, in case it had no newline.
      lines.push('\n');
      isClosing = true;
      if (inFlight === 0) socket.destroySoon();
      else destroyOnHangup(socket);
    });
    socket.on('close', () => {
      this.clients.delete(socket);
      abortController.abort();
    });
  }

  /**
   * Replies to the client's first request with `reason` and disconnects. Closing right away would
   * make the client's write fail, and the client would never read the reason.
   */
  private rejectConnection(socket: Socket, reason: ControlError): void {
    const error = toReplyError(reason);
    const lines = new LineReader(MAX_REQUEST_BYTES, (line) => {
      if (socket.writable) socket.end(encodeLine({ id: extractRequestId(line), error }));
      socket.destroySoon();
    });
    socket.on('data', (text: string) => {
      if (!lines.push(text)) socket.destroy();
    });
    socket.on('end', () => socket.destroySoon());
    const timer = setTimeout(() => socket.destroy(), REJECT_TIMEOUT_MS);
    socket.on('close', () => clearTimeout(timer));
  }

  private async handleLine(line: string, signal: AbortSignal): Promise<Reply> {
    try {
      const request = parseRequest(line);
      const result = await this.handle(request, signal);
      return { id: request.id, result };
    } catch (error) {
      return { id: extractRequestId(line), error: toReplyError(this.toControlError(error)) };
    }
  }

  private toControlError(error: unknown): ControlError {
    if (error instanceof ControlError) return error;
    const stack = error instanceof Error ? (error.stack ?? error.message) : String(error);
    this.log.error({ socket: this.path, stack }, 'a control command failed unexpectedly');
    if (isSystemError(error)) {
      const remedy = 'Check the legs and the state directory, and then repeat the command';
      const message = `${String(error.syscall)} failed: ${describeError(error)}. ${remedy}`;
      return new ControlError('io', message);
    }
    return new ControlError(
      'internal',
      `internal error: ${describeError(error)}; see the daemon's log`,
    );
  }
}

/**
 * Destroys a half-closed socket once the client has closed it completely. Node.js emits no event
 * for the full close, so this function polls.
 */
function destroyOnHangup(socket: Socket): void {
  const poll = (): void => {
    const fd = getSocketFd(socket);
    if (fd !== undefined && systemCalls().isHungUp(fd)) socket.destroy();
  };
  const timer = setInterval(poll, HANGUP_POLL_MS);
  socket.on('close', () => clearInterval(timer));
  poll();
}

/** Splits a stream of text into lines of limited length, and skips blank lines. */
class LineReader {
  private readonly maxLength: number;
  private readonly onLine: (line: string) => void;
  private partialLine = '';
  private hasOverflowed = false;

  constructor(maxLength: number, onLine: (line: string) => void) {
    this.maxLength = maxLength;
    this.onLine = onLine;
  }

  /**
   * Passes each completed line to `onLine`. Returns false, permanently, once a line has exceeded
   * the limit.
   */
  push(text: string): boolean {
    if (this.hasOverflowed) return false;
    const lines = (this.partialLine + text).split('\n');
    this.partialLine = lines.pop() ?? '';
    for (const line of lines) {
      if (line.length > this.maxLength) this.hasOverflowed = true;
      else if (line.trim() !== '') this.onLine(line);
    }
    if (this.partialLine.length > this.maxLength) this.hasOverflowed = true;
    return !this.hasOverflowed;
  }
}
