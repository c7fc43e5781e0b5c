/**
 * Establishes one connection to the NBD server of a remote leg: opens the socket, starts TLS if the
 * URI requires it, and performs the NBD handshake, all within a timeout.
 *
 * A writer is the identity with which a dmiod mirror announces itself in the handshake. A dmiod
 * server lets only one writer at a time write to an export. In a takeover, the server replaces that
 * writer with one that presents a higher epoch number (core/nbd/writer.ts).
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../../core/base/assert.ts';
import {
  ClientHandshake,
  type Discovery,
  type ServerInfo,
} from '../../../core/nbd/client-handshake.ts';
import { OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import type { NbdUri } from '../../../core/nbd/uri.ts';
import type { WriterRequest } from '../../../core/nbd/writer.ts';
import type { ClientTlsConfig } from '../tls/client-config.ts';
import { recordContact } from './contacts.ts';
import { getHostName, isPeerName, resolveAddress, resolveTlsConfig } from './peers.ts';
import { RemoteSocket } from './socket.ts';
import { recordValidities } from './validities.ts';
import { writeOption } from '../../../core/nbd/wire.ts';

export interface NbdConnection {
  readonly socket: RemoteSocket;
  readonly serverInfo: ServerInfo;
}

/**
 * A failure to connect. The message is a lowercase clause, which callers append to their own text.
 */
export class ConnectError extends Error {
  override readonly name = 'ConnectError';
  /**
   * True if the server or the export is absent or does not respond, which may be temporary. False
   * if the server responded but cannot be used, or if the local TLS files are invalid.
   */
  readonly isUnreachable: boolean;
  /**
   * The NBD_REP_ERR_* code with which the server refused the export, or 0 if there was no such
   * reply.
   */
  readonly replyCode: number;

  constructor(message: string, isUnreachable: boolean, replyCode = 0) {
    super(message);
    this.replyCode = replyCode;
    this.isUnreachable = isUnreachable;
  }
}

/** The server's host is up, but has refused or closed the connection, as while the server restarts. */
export class ConnectRefusedError extends ConnectError {}

const CONNECT_TIMEOUT_MS = 5000;

export function getConnectTimeoutMs({ timeoutMs }: NbdUri): number {
  return Math.min(timeoutMs, CONNECT_TIMEOUT_MS);
}

export interface ConnectAttempt {
  readonly connected: Promise<NbdConnection>;
  /**
   * Closes the socket and rejects `connected`. If the attempt has already succeeded, the socket is
   * still closed.
   */
  cancel(): void;
}

/**
 * Starts connecting to the export that `uri` names. On failure, timeout or cancellation,
 * `connected` rejects with a `ConnectError`, and no socket is left open.
 */
export function connectNbd(
  uri: NbdUri,
  timeoutMs: number,
  writer?: WriterRequest,
  discovery?: Discovery,
): ConnectAttempt {
  let cancel = (): void => undefined;
  const connected = new Promise<NbdConnection>((resolve, reject) => {
    let tlsConfig: ClientTlsConfig | null;
    try {
      tlsConfig = resolveTlsConfig(uri);
    } catch (error) {
      reject(new ConnectError((error as Error).message, false));
      return;
    }
    const { address, exportName } = uri;
    const onConnected = (connection: NbdConnection): void => {
      if (writer !== undefined && address.kind === 'peer' && address.host !== getHostName())
        recordContact(address.host, exportName, writer);
      resolve(connection);
    };
    const connector = new Connector(
      { uri, tlsConfig, timeoutMs, writer, discovery },
      onConnected,
      reject,
    );
    cancel = () => connector.fail('the connection attempt was canceled', true);
  });
  return { connected, cancel: () => cancel() };
}

/**
 * The first delay between attempts while a server is completing a takeover. Each further delay is
 * longer by this amount.
 */
const TAKEOVER_RETRY_MS = 25;

/**
 * Like `connectNbd`, but retries while the server answers ERR_NOT_YET or ERR_DUPLICATE_WRITER. The
 * first means that a change of the export's owner is in progress. The second is temporary if the
 * server has not yet closed the connections of a daemon that has just died. `timeoutMs` limits each
 * attempt, and the retries continue for up to the URI's request timeout.
 * @throws ConnectError at once for any other failure, or for these two when the time is up.
 */
export async function connectAsWriter(
  uri: NbdUri,
  timeoutMs: number,
  writer: WriterRequest | undefined,
  serverId?: string,
): Promise<NbdConnection> {
  const deadlineMs = performance.now() + uri.timeoutMs;
  for (let backoffMs = TAKEOVER_RETRY_MS; ; backoffMs += TAKEOVER_RETRY_MS) {
    try {
      return await connectNbd(uri, timeoutMs, writer, { serverId }).connected;
    } catch (error) {
      const code = getReplyCode(error);
      const mayPass = code === REPLY.ERR_NOT_YET || code === REPLY.ERR_DUPLICATE_WRITER;
      if (!mayPass || performance.now() > deadlineMs) throw error;
      await sleep(backoffMs);
    }
  }
}

export function getReplyCode(error: unknown): number {
  return error instanceof ConnectError ? error.replyCode : 0;
}

/**
 * Returns true if a server at the URI's address sends data (its greeting) within `timeoutMs`. The
 * probe does not select an export, because a server that exits after its last client (qemu-nbd, or
 * nbdkit with the `exitlast` filter) would then exit.
 */
export function isServerReachable(uri: NbdUri, timeoutMs: number): Promise<boolean> {
  if (uri.address.kind === 'peer' && !isPeerName(uri.address.host)) return Promise.resolve(false);
  return new Promise((resolve) => {
    const socket = new RemoteSocket(resolveAddress(uri.address), () => undefined);
    const end = (isReachable: boolean): void => {
      clearTimeout(timer);
      socket.destroy();
      resolve(isReachable);
    };
    const timer = setTimeout(() => end(false), timeoutMs);
    // A peer is probed every second, and would log each client that leaves without NBD_OPT_ABORT.
    const abort = (): void => {
      const bytes = Uint8Array.of(0, 0, 0, 1, ...new Uint8Array(SIZE.OPTION));
      writeOption(new DataView(bytes.buffer), 4, OPTION.ABORT, 0);
      socket.write(bytes);
      socket.setListener({ onData: () => end(true), onEnd: () => end(true) });
    };
    socket.setListener({
      onData: uri.address.kind === 'peer' ? abort : () => end(true),
      onEnd: () => end(false),
    });
  });
}

interface ConnectOptions {
  readonly uri: NbdUri;
  /** The loaded certificates or pre-shared key, or null for a plaintext connection. */
  readonly tlsConfig: ClientTlsConfig | null;
  readonly timeoutMs: number;
  readonly writer: WriterRequest | undefined;
  readonly discovery: Discovery | undefined;
}

/**
 * Drives one connection attempt and settles its promise. The constructor starts the timeout and
 * begins to connect.
 */
class Connector {
  private readonly socket: RemoteSocket;
  private readonly tlsConfig: ClientTlsConfig | null;
  private readonly uri: NbdUri;
  private readonly handshake: ClientHandshake;
  private readonly timer: NodeJS.Timeout;
  private readonly resolve: (connected: NbdConnection) => void;
  private readonly reject: (error: ConnectError) => void;
  /** True once the socket has connected. This only selects the wording of the timeout message. */
  private isOpen = false;

  constructor(
    { uri, tlsConfig, timeoutMs, writer, discovery }: ConnectOptions,
    resolve: (connected: NbdConnection) => void,
    reject: (error: ConnectError) => void,
  ) {
    this.tlsConfig = tlsConfig;
    this.uri = uri;
    this.resolve = resolve;
    this.reject = reject;
    this.timer = setTimeout(() => {
      const handshakeStage =
        this.socket.tls === undefined
          ? 'no NBD greeting from the server'
          : 'the handshake did not finish';
      const stage = this.isOpen ? handshakeStage : 'no response';
      this.fail(`${stage} within ${timeoutMs} ms`, true);
    }, timeoutMs);
    this.socket = new RemoteSocket(resolveAddress(uri.address), () => {
      this.isOpen = true;
    });
    const sink = { write: (bytes: Uint8Array) => this.socket.write(bytes) };
    // This host reaches its own exports without TLS, through a Unix socket that no relay can touch.
    const peerName =
      uri.address.kind === 'peer' && tlsConfig !== null ? uri.address.host : undefined;
    this.handshake = new ClientHandshake(uri.exportName, sink, tlsConfig !== null, writer, {
      ...discovery,
      peerName,
    });
    this.socket.setListener({
      onData: (bytes, count) => this.onData(bytes, count),
      // Fail the attempt when the socket ends, and report the server as unreachable unless the
      // cause is a TLS error. A TLS error, such as an alert about the client's certificate, means
      // that the server responded.
      onEnd: (code) => {
        const { tls } = this.socket;
        const isHangup = ['', 'ECONNRESET', 'EPIPE'].includes(code);
        const why = isHangup ? this.describeHangup() : describeSocketError(code);
        const type = isHangup || code === 'ECONNREFUSED' ? ConnectRefusedError : ConnectError;
        this.fail(why, tls === undefined || (tls.isSecured && isHangup), type);
      },
    });
  }

  /**
   * Explains a connection that the server closed without an error. With TLS 1.3, a server rejects a
   * client certificate only after the client has finished the TLS handshake, and often sends no
   * alert.
   */
  private describeHangup(): string {
    const { tls } = this.socket;
    if (tls?.isSecured === false) {
      const guess =
        this.tlsConfig?.psk === null
          ? 'accept only pre-shared keys'
          : 'not know our pre-shared key';
      return `the server closed the connection during the TLS handshake: it may ${guess}`;
    }
    if (tls === undefined || this.tlsConfig?.psk !== null) {
      return 'the server closed the connection during the handshake';
    }
    const reason =
      this.tlsConfig.cert === null ? 'require a client certificate' : 'not trust our certificate';
    return `the server closed the connection after the TLS handshake: it may ${reason}`;
  }

  fail(why: string, isUnreachable: boolean, type = ConnectError): void {
    clearTimeout(this.timer);
    this.socket.destroy();
    this.reject(new type(why, isUnreachable, this.handshake.errorReply));
  }

  private onData(bytes: Uint8Array, count: number): void {
    const { handshake } = this;
    const consumed = handshake.consume(bytes, 0, count);
    if (handshake.state === 'CLOSED') {
      const isAbsent = handshake.isMisdirected || handshake.errorReply === REPLY.ERR_UNKNOWN;
      this.fail(handshake.failure, isAbsent);
    } else if (consumed < count) {
      this.fail('the server sent unexpected data during the handshake', false);
    } else if (handshake.state === 'TLS') this.startTls();
    else if (handshake.serverInfo !== undefined) {
      clearTimeout(this.timer);
      this.socket.detach();
      this.resolve({ socket: this.socket, serverInfo: handshake.serverInfo });
    }
  }

  private startTls(): void {
    assert(this.tlsConfig !== null, 'STARTTLS was sent without credentials');
    const { address } = this.uri;
    const lane = address.kind === 'peer' ? 'peers' : 'local';
    const origin = { lane, source: JSON.stringify(address) } as const;
    try {
      this.socket.startTls(this.tlsConfig, origin, () => {
        recordValidities(this.uri, this.socket.tls?.handshake.validities ?? []);
        this.handshake.onTlsEstablished();
      });
    } catch (error) {
      this.fail((error as Error).message, false);
    }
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
