/** From a URI to a server that has agreed to serve: connect and handshake, within a time. */
import { setTimeout as sleep } from 'node:timers/promises';

import { ClientHandshake, type ServerInfo } from '../../core/nbd/client-handshake.ts';
import { REPLY } from '../../core/nbd/proto.ts';
import type { NbdUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { getSocketFd } from '../net/socket-handoff.ts';
import { loadClientTlsConfig, type ClientTlsConfig } from '../tls/client-config.ts';
import { startTunnel, type TunnelAttempt } from '../tls/tunnel.ts';
import { RemoteSocket } from './socket.ts';

export interface NbdConnection {
  readonly socket: RemoteSocket;
  readonly serverInfo: ServerInfo;
}

/** Why there is no connection: the end of a sentence. */
export class ConnectError extends Error {
  override readonly name = 'ConnectError';
  /** Nobody is there, or not yet; else somebody is who cannot be used. */
  readonly isUnreachable: boolean;
  /** The error with which the server has refused the export; 0: it did not come to that. */
  readonly replyCode: number;

  constructor(message: string, isUnreachable: boolean, replyCode = 0) {
    super(message);
    this.replyCode = replyCode;
    this.isUnreachable = isUnreachable;
  }
}

export interface ConnectAttempt {
  readonly connected: Promise<NbdConnection>;
  cancel(): void;
}

/** `connected` is rejected with a ConnectError; nothing is left open then. */
export function connectNbd(uri: NbdUri, timeoutMs: number, writer?: Writer): ConnectAttempt {
  let cancel = (): void => undefined;
  const connected = new Promise<NbdConnection>((resolve, reject) => {
    let trust: ClientTlsConfig | null;
    try {
      trust = uri.tls === null ? null : loadClientTlsConfig(uri.tls);
    } catch (error) {
      reject(new ConnectError((error as Error).message, false));
      return;
    }
    const connector = new Connector({ uri, trust, timeoutMs, writer }, resolve, reject);
    cancel = () => connector.fail('the connection attempt was canceled', true);
  });
  return { connected, cancel: () => cancel() };
}

/** How often a server is asked whether the requests of the writer before us have ended. */
const TAKEOVER_RETRY_MS = 25;

/** As `connect`; where the export has to be taken from another writer first, that may take as long as a request. */
export async function connectAsWriter(
  uri: NbdUri,
  timeoutMs: number,
  writer: Writer | undefined,
): Promise<NbdConnection> {
  const deadlineMs = performance.now() + uri.timeoutMs;
  for (let backoffMs = TAKEOVER_RETRY_MS; ; backoffMs += TAKEOVER_RETRY_MS) {
    try {
      return await connectNbd(uri, timeoutMs, writer).connected;
    } catch (error) {
      if (getReplyCode(error) !== REPLY.ERR_NOT_YET || performance.now() > deadlineMs) throw error;
      await sleep(backoffMs);
    }
  }
}

export function getReplyCode(error: unknown): number {
  return error instanceof ConnectError ? error.replyCode : 0;
}

/**
 * A server greets there. It is not asked for an export: one that ends with its last client (nbdkit with `exitlast`,
 * qemu-nbd) would end for that.
 */
export function isServerReachable(uri: NbdUri, timeoutMs: number): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = RemoteSocket.connect(uri, () => undefined);
    const end = (isReachable: boolean): void => {
      clearTimeout(timer);
      socket.destroy();
      resolve(isReachable);
    };
    const timer = setTimeout(() => end(false), timeoutMs);
    socket.setListener({ onData: () => end(true), onEnd: () => end(false) });
  });
}

interface ConnectOptions {
  readonly uri: NbdUri;
  readonly trust: ClientTlsConfig | null;
  readonly timeoutMs: number;
  readonly writer: Writer | undefined;
}

class Connector {
  /** Behind TLS it takes the place of the one that was connected. */
  private socket: RemoteSocket;
  private readonly trust: ClientTlsConfig | null;
  private tunnel: TunnelAttempt | null = null;
  private readonly handshake: ClientHandshake;
  private readonly timer: NodeJS.Timeout;
  private readonly resolve: (connected: NbdConnection) => void;
  private readonly reject: (error: ConnectError) => void;
  private isOpen = false;
  private isAborted = false;

  constructor(
    { uri, trust, timeoutMs, writer }: ConnectOptions,
    resolve: (connected: NbdConnection) => void,
    reject: (error: ConnectError) => void,
  ) {
    this.trust = trust;
    this.resolve = resolve;
    this.reject = reject;
    this.timer = setTimeout(() => {
      const handshakeStage =
        this.tunnel === null ? 'no NBD greeting from the server' : 'the handshake did not finish';
      const stage = this.isOpen ? handshakeStage : 'no response';
      this.fail(`${stage} within ${timeoutMs} ms`, true);
    }, timeoutMs);
    this.socket = RemoteSocket.connect(uri, () => {
      this.isOpen = true;
    });
    const sink = { write: (bytes: Uint8Array) => this.socket.socket.write(bytes) };
    this.handshake = new ClientHandshake(uri.exportName, sink, trust !== null, writer);
    this.attachListener();
  }

  private attachListener(): void {
    this.socket.setListener({
      onData: (bytes, count) => this.onData(bytes, count),
      // What TLS has to say (our certificate, say) is a server's no, not its absence.
      onEnd: (code) => {
        const why = code === '' ? this.describeHangup() : describeSocketError(code);
        this.fail(why, this.tunnel === null || code === '');
      },
    });
  }

  /** With TLS 1.3 a server says no to our certificate when the handshake is over, often without a word. */
  private describeHangup(): string {
    if (this.tunnel === null || this.trust?.psk !== null) {
      return 'the server closed the connection during the handshake';
    }
    const reason =
      this.trust.cert === null ? 'require a client certificate' : 'not trust our certificate';
    return `the server closed the connection after the TLS handshake: it may ${reason}`;
  }

  fail(why: string, isUnreachable: boolean): void {
    clearTimeout(this.timer);
    this.isAborted = true;
    this.tunnel?.abandon();
    this.socket.destroy();
    this.reject(new ConnectError(why, isUnreachable, this.handshake.errorReply));
  }

  private onData(bytes: Uint8Array, count: number): void {
    const { handshake } = this;
    const consumed = handshake.consume(bytes, 0, count);
    if (handshake.state === 'CLOSED') {
      this.fail(handshake.failure, handshake.errorReply === REPLY.ERR_UNKNOWN);
    } else if (consumed < count) {
      this.fail('the server sent unexpected data during the handshake', false);
    } else if (handshake.state === 'TLS') void this.startTls();
    else if (handshake.serverInfo !== undefined) {
      clearTimeout(this.timer);
      this.socket.detach();
      this.resolve({ socket: this.socket, serverInfo: handshake.serverInfo });
    }
  }

  /** The socket goes to the TLS thread; the handshake goes on on what comes back. */
  private async startTls(): Promise<void> {
    const { trust, socket } = this;
    const fd = getSocketFd(socket.socket);
    if (trust === null || fd === undefined) {
      this.fail('the server closed the connection during the handshake', true);
      return;
    }
    const [peer, trace] = [socket.peer(), socket.trace()];
    this.tunnel = startTunnel(fd, trust);
    socket.destroy();
    try {
      this.socket = RemoteSocket.fromTlsTunnel(await this.tunnel.done, peer, trace);
    } catch (error) {
      this.fail((error as Error).message, false);
      return;
    }
    if (this.isAborted) {
      this.socket.destroy();
      return;
    }
    this.attachListener();
    this.handshake.onTlsEstablished();
  }
}

const SOCKET_ERROR_MESSAGES: Readonly<Record<string, string>> = {
  ECONNREFUSED: 'connection refused',
  ENOENT: 'the socket does not exist',
  ENOTFOUND: 'host not found',
  EAI_AGAIN: 'temporary failure in name resolution',
  EHOSTUNREACH: 'no route to host',
  ENETUNREACH: 'network is unreachable',
  ECONNRESET: 'the server closed the connection during the handshake',
  EACCES: 'permission denied',
  ENOTSOCK: 'not a socket',
  ETIMEDOUT: 'connection timed out',
};

export function describeSocketError(code: string): string {
  return SOCKET_ERROR_MESSAGES[code] ?? code;
}
