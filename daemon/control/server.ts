/** The control socket: JSON lines in, JSON lines out (core/control/messages.ts). */
import { chmodSync } from 'node:fs';
import { setMaxListeners } from 'node:events';
import { createServer } from 'node:net';
import type { Server, Socket } from 'node:net';
import type { Log } from '../../core/base/ports.ts';
import { ControlError } from '../../core/control/error.ts';
import { idOfLine, MAX_REQUEST_BYTES, parseRequest } from '../../core/control/messages.ts';
import type { Request } from '../../core/control/messages.ts';
import { encodeLine, replyErrorOf } from '../../core/control/reply.ts';
import type { Reply } from '../../core/control/reply.ts';
import { fdOf } from '../net/socket-handoff.ts';
import { clearStaleSocket } from '../os/stale-socket.ts';
import { systemCalls } from '../os/syscalls.ts';
import { reasonOf } from '../os/system-error.ts';

/** Root and its group may speak to the daemon. */
const SOCKET_MODE = 0o660;
const MAX_CONNECTIONS = 64;
/** As many again are told that there are too many, if they ask for anything in this time. */
const TURN_AWAY_MS = 5000;
/** How often it is looked whether who asks no more, and waits, is still there. */
const LOOK_MS = 1000;
/** Requests of one client under way at once; `wait` may keep some for long. */
const MAX_REQUESTS_EACH = 32;

/**
 * Answers a request: a result, or a rejection with a ControlError. `signal`: whoever only waits for something is
 * to end that, for the client has gone or the daemon is going.
 */
export type Handler = (request: Request, signal: AbortSignal) => Promise<unknown>;

export class ControlServer {
  private readonly server: Server;
  private readonly path: string;
  private readonly log: Log;
  private readonly handle: Handler;
  /** The clients, and how each is let go. */
  private readonly clients = new Map<Socket, () => void>();
  private underWay = 0;
  private isDraining = false;
  private answered: () => void = () => undefined;

  private constructor(path: string, log: Log, handle: Handler) {
    this.path = path;
    this.log = log;
    this.handle = handle;
    this.server = createServer({ allowHalfOpen: true }, (socket) => {
      // A client that went away is no news.
      socket.on('error', () => undefined);
      socket.setEncoding('utf8');
      if (this.isDraining) {
        const why = `the daemon on ${path} is shutting down`;
        this.turnAway(socket, new ControlError('unreachable', why));
      } else if (this.clients.size >= MAX_CONNECTIONS) {
        const why = `the daemon is busy: ${MAX_CONNECTIONS} clients are connected to ${path}`;
        this.turnAway(socket, new ControlError('busy', why));
      } else this.serve(socket);
    });
    this.server.maxConnections = 2 * MAX_CONNECTIONS;
  }

  /**
   * A socket on which a daemon answers is refused, one that a dead daemon left is replaced.
   * @throws ControlError address-in-use, io
   */
  static async listen(path: string, log: Log, handle: Handler): Promise<ControlServer> {
    await clearStaleSocket(path, 'control socket');
    const control = new ControlServer(path, log, handle);
    await new Promise<void>((ready, failed) => {
      control.server.once('error', (error) => {
        failed(
          new ControlError('io', `cannot listen on control socket ${path}: ${reasonOf(error)}`),
        );
      });
      control.server.listen(path, ready);
    });
    chmodSync(path, SOCKET_MODE);
    return control;
  }

  /**
   * Closes and removes the listening socket. Call this only after all devices have stopped, because the Pacemaker agent
   * takes the absence of a listener as proof that this daemon serves nothing.
   */
  close(): void {
    this.server.close();
  }

  /**
   * Refuses new clients and requests, and disconnects each client after its last reply. Resolves when all replies have
   * been sent.
   */
  async drain(): Promise<void> {
    this.isDraining = true;
    for (const letGo of this.clients.values()) letGo();
    if (this.underWay === 0) return;
    await new Promise<void>((answered) => {
      this.answered = answered;
    });
  }

  private serve(socket: Socket): void {
    const gone = new AbortController();
    setMaxListeners(MAX_REQUESTS_EACH, gone.signal);
    let underWay = 0;
    let isLast = false;
    const send = (reply: Reply): void => {
      // Who does not read what he asked for may ask no more until he does.
      if (!socket.destroyed && !socket.write(encodeLine(reply))) socket.pause();
    };
    const lines = new LineReader(MAX_REQUEST_BYTES, (line) => {
      if (isLast) return;
      if (underWay >= MAX_REQUESTS_EACH) {
        const error = new ControlError(
          'busy',
          `too many concurrent requests on this connection (maximum ${MAX_REQUESTS_EACH})`,
        );
        send({ id: idOfLine(line), error: replyErrorOf(error) });
        return;
      }
      underWay += 1;
      this.underWay += 1;
      void this.answer(line, gone.signal).then((reply) => {
        underWay -= 1;
        this.underWay -= 1;
        send(reply);
        if (isLast && underWay === 0) socket.destroySoon();
        if (this.underWay === 0) this.answered();
      });
    });
    this.clients.set(socket, () => {
      isLast = true;
      gone.abort();
      if (underWay === 0) socket.destroySoon();
    });
    socket.on('drain', () => socket.resume());
    socket.on('data', (text: string) => {
      if (lines.push(text)) return;
      const error = new ControlError(
        'bad-request',
        `the request is too long (maximum ${MAX_REQUEST_BYTES} bytes)`,
      );
      send({ id: null, error: replyErrorOf(error) });
      socket.destroySoon();
    });
    socket.on('end', () => {
      // Of the last request, if it had none.
      lines.push('\n');
      isLast = true;
      if (underWay === 0) socket.destroySoon();
      else destroyWhenLeft(socket);
    });
    socket.on('close', () => {
      this.clients.delete(socket);
      gone.abort();
    });
  }

  /** In reply to what it asks: who writes to a socket that is closed already does not read why. */
  private turnAway(socket: Socket, reason: ControlError): void {
    const error = replyErrorOf(reason);
    const lines = new LineReader(MAX_REQUEST_BYTES, (line) => {
      if (socket.writable) socket.end(encodeLine({ id: idOfLine(line), error }));
      socket.destroySoon();
    });
    socket.on('data', (text: string) => {
      if (!lines.push(text)) socket.destroy();
    });
    socket.on('end', () => socket.destroySoon());
    const timer = setTimeout(() => socket.destroy(), TURN_AWAY_MS);
    socket.on('close', () => clearTimeout(timer));
  }

  private async answer(line: string, signal: AbortSignal): Promise<Reply> {
    try {
      const request = parseRequest(line);
      const result = await this.handle(request, signal);
      return { id: request.id, result };
    } catch (error) {
      return { id: idOfLine(line), error: replyErrorOf(this.controlErrorOf(error)) };
    }
  }

  private controlErrorOf(error: unknown): ControlError {
    if (error instanceof ControlError) return error;
    const stack = error instanceof Error ? (error.stack ?? error.message) : String(error);
    this.log.error({ socket: this.path, stack }, 'a control command failed unexpectedly');
    return new ControlError('internal', `internal error: ${reasonOf(error)}; see the daemon's log`);
  }
}

/** It has ended its side. That it has closed the other one, too, is not told: it has to be asked for. */
function destroyWhenLeft(socket: Socket): void {
  const look = (): void => {
    const fd = fdOf(socket);
    if (fd !== undefined && systemCalls().isHungUp(fd)) socket.destroy();
  };
  const timer = setInterval(look, LOOK_MS);
  socket.on('close', () => clearInterval(timer));
  look();
}

/** Cuts a stream of text into lines, none of them longer than the limit. */
class LineReader {
  private readonly maxLength: number;
  private readonly take: (line: string) => void;
  private rest = '';
  private broken = false;

  constructor(maxLength: number, take: (line: string) => void) {
    this.maxLength = maxLength;
    this.take = take;
  }

  /** False, from then on, when a line was too long. */
  push(text: string): boolean {
    if (this.broken) return false;
    const lines = (this.rest + text).split('\n');
    this.rest = lines.pop() ?? '';
    for (const line of lines) {
      if (line.length > this.maxLength) this.broken = true;
      else if (line.trim() !== '') this.take(line);
    }
    if (this.rest.length > this.maxLength) this.broken = true;
    return !this.broken;
  }
}
