/**
 * A wrapper for the socket to the NBD server of a remote leg. The wrapper reads into one reusable
 * buffer instead of allocating for each read, and lets the receiver of the data change when the
 * handshake ends. It also hides whether the connection is direct or passes through a TLS tunnel, in
 * which another thread relays between the encrypted connection and a local plaintext socket
 * (daemon/tls/tunnel.ts).
 */
import { realpathSync } from 'node:fs';
import { createConnection, Socket, type OnReadOpts, type SocketConstructorOpts } from 'node:net';

import type { SocketAddress } from '../../core/nbd/uri.ts';
import type { TlsCloseInfo, Tunnel } from '../tls/tunnel.ts';
import { traceSocket, type SocketTrace } from './socket-trace.ts';

const READ_BYTES = 256 * 2 ** 10;
/**
 * All sockets read into this buffer, which is possible because listeners consume the data at once. A
 * buffer for each attempt made a host with hundreds of unreachable legs collect garbage continuously.
 */
const SHARED_READ_BUFFER = Buffer.allocUnsafeSlow(READ_BYTES);
/**
 * The idle time before TCP keepalive probes start. A server that has vanished is detected within
 * half a minute, even on a connection that is only waiting for the server to close it.
 */
const KEEP_ALIVE_MS = 10_000;

/**
 * Receives the data and the end of a socket. The listener is replaced when the handshake is over.
 */
export interface SocketListener {
  /** Receives the first `count` bytes of `bytes`. The buffer is reused after the call returns. */
  onData(bytes: Uint8Array, count: number): void;
  /**
   * Called once, as the last notification. `code` is empty if the server closed the connection.
   * Otherwise it is Node's error code, such as ETIMEDOUT, or the description of a TLS error.
   */
  onEnd(code: string): void;
  /** Called after `onData`. Returns the memory that the next read fills, instead of the default. */
  getBuffer?(): Uint8Array;
}

const NOOP_LISTENER: SocketListener = { onData: () => undefined, onEnd: () => undefined };

/**
 * A connection to an NBD server that reports data and the end of the connection to a replaceable
 * listener.
 */
export class RemoteSocket {
  readonly socket: Socket;
  /**
   * Returns the server's actual address, which is the same for two names of one host or two paths
   * to one Unix socket. Returns undefined for a TCP socket that is not connected.
   */
  readonly peer: () => string | undefined;
  /**
   * Returns the connection's entry in the kernel's socket tables, or undefined if the socket is not
   * connected.
   */
  readonly trace: () => SocketTrace | undefined;
  /**
   * With TLS, resolves with how the connection to the server ended, which the local plaintext
   * socket does not show. Null without TLS.
   */
  readonly tlsClose: Promise<TlsCloseInfo> | null;
  private listener: SocketListener = NOOP_LISTENER;
  /** The code that was reported through `onEnd`, or undefined while the connection is alive. */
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
      buffer: () => this.listener.getBuffer?.() ?? SHARED_READ_BUFFER,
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

  /**
   * Starts connecting to a server. `onConnect` is called on success, and a failure is
   * reported through the listener's `onEnd`.
   */
  static connect(address: SocketAddress, onConnect: () => void): RemoteSocket {
    const target =
      address.kind === 'unix' ? { path: address.path } : { host: address.host, port: address.port };
    const socketOptions = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS };
    let socket: Socket | undefined;
    const peer = (): string | undefined => {
      if (address.kind === 'unix') return `unix:${tryRealpath(address.path)}`;
      const { remoteAddress, remotePort } = socket ?? {};
      return remoteAddress === undefined ? undefined : `${remoteAddress}:${remotePort ?? 0}`;
    };
    const trace = (): SocketTrace | undefined => socket && traceSocket(socket);
    const open = (onread: OnReadOpts): Socket =>
      (socket = createConnection({ ...target, onread, ...socketOptions }, onConnect));
    return new RemoteSocket(open, null, { peer, trace });
  }

  /**
   * Wraps the plaintext socket of a TLS tunnel and takes ownership of its descriptor. `peer` and
   * `trace` describe the original socket to the server.
   */
  static fromTlsTunnel(
    { fd, closed: tlsClose }: Tunnel,
    peer: string | undefined,
    trace: SocketTrace | undefined,
  ): RemoteSocket {
    // Cast the options, because Node's Socket constructor accepts `onread` although the types
    // declare that option only for `connect`.
    const open = (onread: OnReadOpts): Socket =>
      new Socket({ fd, readable: true, writable: true, onread } as SocketConstructorOpts);
    return new RemoteSocket(open, tlsClose, { peer: () => peer, trace: () => trace });
  }

  /**
   * Sends all future notifications to `listener`. If the socket has already ended, the end is
   * reported again, asynchronously.
   */
  setListener(listener: SocketListener): void {
    this.listener = listener;
    const code = this.endCode;
    if (code !== undefined) setImmediate(() => this.listener.onEnd(code));
  }

  detach(): Socket {
    this.listener = NOOP_LISTENER;
    return this.socket;
  }

  /** Closes the socket without notifying the listener. */
  destroy(): void {
    this.detach().destroy();
  }

  /**
   * Reports the end of the connection once. With TLS, the report waits for the tunnel's outcome and
   * uses that instead of `code`.
   */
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

/**
 * Resolves symbolic links and `.` and `..` in a path, so that two paths to one Unix socket compare
 * equal. Returns the path unchanged if it cannot be resolved.
 */
export function tryRealpath(path: string): string {
  try {
    return realpathSync(path);
  } catch {
    return path;
  }
}
