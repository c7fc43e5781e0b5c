/** A socket to an NBD server, read into one buffer that is used again and again. */
import { realpathSync } from 'node:fs';
import { createConnection, Socket, type OnReadOpts, type SocketConstructorOpts } from 'node:net';

import type { NbdUri } from '../../core/nbd/uri.ts';
import { getSocketFd } from '../net/socket-handoff.ts';
import type { TlsCloseInfo, Tunnel } from '../tls/tunnel.ts';
import { traceSocket, type SocketTrace } from './socket-trace.ts';

const READ_BYTES = 256 * 2 ** 10;
/** A peer that has vanished is found out in half a minute, also by a fence that only waits. */
const KEEP_ALIVE_MS = 10_000;

/** Who is told what a socket has to say. Replaced when the handshake is over. */
export interface SocketListener {
  onData(bytes: Uint8Array, count: number): void;
  /** Once, the last thing said. `code`: Node's name of the errno; empty: the server closed it. */
  onEnd(code: string): void;
}

const NOOP_LISTENER: SocketListener = { onData: () => undefined, onEnd: () => undefined };

export class RemoteSocket {
  readonly socket: Socket;
  /** Where it really leads: the same for two names of one host, or of one unix socket. */
  readonly peer: () => string | undefined;
  /** What the kernel shows of it; undefined: it is not connected. */
  readonly trace: () => SocketTrace | undefined;
  /** Behind TLS: how the server's own socket will have ended, which this one cannot tell. */
  readonly tlsClose: Promise<TlsCloseInfo> | null;
  private listener: SocketListener = NOOP_LISTENER;
  /** Undefined while it lives. */
  private endCode: string | undefined;

  private constructor(
    open: (onread: OnReadOpts) => Socket,
    tlsClose: Promise<TlsCloseInfo> | null,
    { peer, trace }: Pick<RemoteSocket, 'peer' | 'trace'>,
  ) {
    this.tlsClose = tlsClose;
    this.peer = peer;
    this.trace = trace;
    this.socket = open({
      buffer: Buffer.allocUnsafeSlow(READ_BYTES),
      callback: (count, buffer) => {
        this.listener.onData(buffer, count);
        return true;
      },
    });
    this.socket.on('error', (error: NodeJS.ErrnoException) =>
      this.end(error.code ?? error.message),
    );
    this.socket.on('end', () => this.end(''));
    this.socket.on('close', () => this.end(''));
  }

  static connect({ address }: NbdUri, onConnect: () => void): RemoteSocket {
    const target =
      address.kind === 'unix' ? { path: address.path } : { host: address.host, port: address.port };
    const socketOptions = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS };
    let socket: Socket | undefined;
    const peer = (): string | undefined => {
      if (address.kind === 'unix') return `unix:${tryRealpath(address.path)}`;
      const { remoteAddress, remotePort } = socket ?? {};
      return remoteAddress === undefined ? undefined : `${remoteAddress}:${remotePort ?? 0}`;
    };
    const trace = (): SocketTrace | undefined => {
      const fd = socket && getSocketFd(socket);
      return fd === undefined ? undefined : traceSocket(fd);
    };
    const open = (onread: OnReadOpts): Socket =>
      (socket = createConnection({ ...target, onread, ...socketOptions }, onConnect));
    return new RemoteSocket(open, null, { peer, trace });
  }

  /**
   * The plain bytes of a server behind TLS; `fd` is the socket's from now on. `peer` and `trace` are what the server's
   * own had.
   */
  static fromTlsTunnel(
    { fd, closed: tlsClose }: Tunnel,
    peer: string | undefined,
    trace: SocketTrace | undefined,
  ): RemoteSocket {
    // Node takes `onread` here as in `connect`; its types have it there only.
    const open = (onread: OnReadOpts): Socket =>
      new Socket({ fd, readable: true, writable: true, onread } as SocketConstructorOpts);
    return new RemoteSocket(open, tlsClose, { peer: () => peer, trace: () => trace });
  }

  /** From now on `user` is told; an end that nobody was there to hear is told again. */
  setListener(listener: SocketListener): void {
    this.listener = listener;
    const code = this.endCode;
    if (code !== undefined) setImmediate(() => this.listener.onEnd(code));
  }

  /** Nobody listens any more. */
  detach(): Socket {
    this.listener = NOOP_LISTENER;
    return this.socket;
  }

  destroy(): void {
    this.detach().destroy();
  }

  private end(code: string): void {
    if (this.endCode !== undefined) return;
    if (this.tlsClose === null) this.notifyEnd(code);
    else
      void this.tlsClose.then(({ closedByServer, reason }) =>
        this.notifyEnd(closedByServer ? '' : reason),
      );
  }

  private notifyEnd(code: string): void {
    if (this.endCode !== undefined) return;
    this.endCode = code;
    this.listener.onEnd(code);
  }
}

/** A unix socket's links and dots are not part of what it is. */
export function tryRealpath(path: string): string {
  try {
    return realpathSync(path);
  } catch {
    return path;
  }
}
