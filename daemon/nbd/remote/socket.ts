/**
 * A wrapper for the socket to the NBD server of a remote leg. The wrapper reads into one reusable
 * buffer instead of allocating for each read, and lets the receiver of the data change when the
 * handshake ends. It also hides whether the connection uses TLS.
 */
import { createConnection, type Socket } from 'node:net';

import type { SocketAddress } from '../../../core/nbd/uri.ts';
import { TlsChannel } from '../tls/channel.ts';
import type { ClientTlsConfig } from '../tls/client-config.ts';
import { describeServerTlsError } from '../tls/error-messages.ts';
import { TlsHandshake, type HandshakeOrigin } from '../tls/handshake.ts';
import { TlsSession } from '../tls/session.ts';
import { traceSocket, type SocketTrace } from './socket-trace.ts';
import { tryRealpath } from '../../host/os/try-read.ts';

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
  /** Carries ciphertext after `startTls`, so send data only through `write`. */
  readonly socket: Socket;
  tls: TlsChannel | undefined;
  private readonly address: SocketAddress;
  private listener: SocketListener = NOOP_LISTENER;
  /** The code that was reported through `onEnd`, or undefined while the connection is alive. */
  private endCode: string | undefined;
  private onRead = (bytes: Uint8Array, count: number): void => this.listener.onData(bytes, count);

  /**
   * Starts connecting to a server. `onConnect` is called on success, and a failure is
   * reported through the listener's `onEnd`.
   */
  constructor(address: SocketAddress, onConnect: () => void) {
    this.address = address;
    const target =
      address.kind === 'unix' ? { path: address.path } : { host: address.host, port: address.port };
    const socketOptions = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS };
    const onread = {
      buffer: () => (this.tls ? undefined : this.listener.getBuffer?.()) ?? SHARED_READ_BUFFER,
      callback: (count: number, buffer: Uint8Array) => {
        this.onRead(buffer, count);
        return true;
      },
    };
    this.socket = createConnection({ ...target, onread, ...socketOptions }, onConnect);
    const end = (code: string): void => {
      if (this.tls === undefined) this.end(code);
      else this.tls.afterInput(() => this.end(code));
    };
    this.socket.on('error', (error: NodeJS.ErrnoException) => end(error.code ?? error.message));
    this.socket.on('end', () => end(''));
    this.socket.on('close', () => end(''));
  }

  /**
   * Returns the server's actual address, which is the same for two names of one host or two paths
   * to one Unix socket. Returns undefined for a TCP socket that is not connected.
   */
  peer(): string | undefined {
    if (this.address.kind === 'unix') return `unix:${tryRealpath(this.address.path)}`;
    const { remoteAddress, remotePort } = this.socket;
    return remoteAddress === undefined ? undefined : `${remoteAddress}:${remotePort ?? 0}`;
  }

  /** Returns the entry in the kernel's socket tables, or undefined if the socket is not connected. */
  trace(): SocketTrace | undefined {
    return traceSocket(this.socket);
  }

  /**
   * Starts the TLS handshake. A TLS error is reported through `onEnd`, and leaves the socket open for the fence.
   * @throws ControlError if TLS is unavailable or OpenSSL rejects a setting.
   */
  startTls(config: ClientTlsConfig, origin: HandshakeOrigin, onSecured: () => void): void {
    const tls = new TlsChannel(this.socket, new TlsHandshake(config, origin), {
      onSecured,
      onReceived: (ciphertext) => this.onRead(ciphertext, ciphertext.length),
    });
    const { session } = tls;
    this.tls = tls;
    this.onRead = (bytes, count) => {
      const plaintext = tls.decrypt(bytes.subarray(0, count));
      if (plaintext.length > 0) this.listener.onData(plaintext, plaintext.length);
      if (session.failure !== null)
        this.end(describeServerTlsError(session, config, tls.isSecured));
      else if (session.hasEnded) this.end('');
    };
  }

  /** Returns a reference to the TLS session that outlives the socket, which must not have emitted 'close'. */
  retainTls(): TlsSession | undefined {
    return this.tls && new TlsSession(this.tls.session.handle);
  }

  write(bytes: Uint8Array, done?: (error?: Error | null) => void): void {
    if (this.tls === undefined) this.socket.write(bytes, done);
    else this.tls.write(bytes, done);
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
    this.tls?.cancel();
  }

  private end(code: string): void {
    if (this.endCode !== undefined) return;
    this.endCode = code;
    this.listener.onEnd(code);
  }
}
