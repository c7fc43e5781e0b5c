/** From a URI to a server that has agreed to serve: connect and handshake, within a time. */
import { setTimeout as sleep } from 'node:timers/promises';

import { ClientHandshake, type ServerFacts } from '../../core/nbd/client-handshake.ts';
import { REPLY } from '../../core/nbd/proto.ts';
import type { NbdUri } from '../../core/nbd/uri.ts';
import type { Writer } from '../../core/nbd/writer.ts';
import { fdOf } from '../net/socket-handoff.ts';
import { loadServerTrust, type ServerTrust } from '../tls/client-config.ts';
import { startTunnel, type TunnelAttempt } from '../tls/tunnel.ts';
import { RemoteSocket } from './socket.ts';

export interface Connected {
  readonly socket: RemoteSocket;
  readonly facts: ServerFacts;
}

/** Why there is no connection: the end of a sentence. */
export class ConnectError extends Error {
  override readonly name = 'ConnectError';
  /** Nobody is there, or not yet; else somebody is who cannot be used. */
  readonly isAbsence: boolean;
  /** The error with which the server has refused the export; 0: it did not come to that. */
  readonly refusal: number;

  constructor(message: string, isAbsence: boolean, refusal = 0) {
    super(message);
    this.refusal = refusal;
    this.isAbsence = isAbsence;
  }
}

export interface Attempt {
  readonly connected: Promise<Connected>;
  cancel(): void;
}

/** `connected` is rejected with a ConnectError; nothing is left open then. */
export function connect(uri: NbdUri, timeoutMs: number, writer?: Writer): Attempt {
  let cancel = (): void => undefined;
  const connected = new Promise<Connected>((resolve, reject) => {
    let trust: ServerTrust | null;
    try {
      trust = uri.tls === null ? null : loadServerTrust(uri.tls);
    } catch (error) {
      reject(new ConnectError((error as Error).message, false));
      return;
    }
    const connecting = new Connecting({ uri, trust, timeoutMs, writer }, resolve, reject);
    cancel = () => connecting.fail('the connection attempt was canceled', true);
  });
  return { connected, cancel: () => cancel() };
}

/** How often a server is asked whether the requests of the writer before us have ended. */
const ASK_AGAIN_MS = 25;

/** As `connect`; where the export has to be taken from another writer first, that may take as long as a request. */
export async function connectAs(
  uri: NbdUri,
  timeoutMs: number,
  writer: Writer | undefined,
): Promise<Connected> {
  const endMs = performance.now() + uri.timeoutMs;
  for (let pauseMs = ASK_AGAIN_MS; ; pauseMs += ASK_AGAIN_MS) {
    try {
      return await connect(uri, timeoutMs, writer).connected;
    } catch (error) {
      if (refusalOf(error) !== REPLY.ERR_NOT_YET || performance.now() > endMs) throw error;
      await sleep(pauseMs);
    }
  }
}

export function refusalOf(error: unknown): number {
  return error instanceof ConnectError ? error.refusal : 0;
}

/**
 * A server greets there. It is not asked for an export: one that ends with its last client (nbdkit with `exitlast`,
 * qemu-nbd) would end for that.
 */
export function isServerThere(uri: NbdUri, timeoutMs: number): Promise<boolean> {
  return new Promise((tell) => {
    const socket = RemoteSocket.connect(uri, () => undefined);
    const end = (isThere: boolean): void => {
      clearTimeout(timer);
      socket.destroy();
      tell(isThere);
    };
    const timer = setTimeout(() => end(false), timeoutMs);
    socket.use({ received: () => end(true), ended: () => end(false) });
  });
}

interface Wanted {
  readonly uri: NbdUri;
  readonly trust: ServerTrust | null;
  readonly timeoutMs: number;
  readonly writer: Writer | undefined;
}

class Connecting {
  /** Behind TLS it takes the place of the one that was connected. */
  private socket: RemoteSocket;
  private readonly trust: ServerTrust | null;
  private tunnel: TunnelAttempt | null = null;
  private readonly handshake: ClientHandshake;
  private readonly timer: NodeJS.Timeout;
  private readonly resolve: (connected: Connected) => void;
  private readonly reject: (error: ConnectError) => void;
  private isOpen = false;
  private isGivenUp = false;

  constructor(
    { uri, trust, timeoutMs, writer }: Wanted,
    resolve: (connected: Connected) => void,
    reject: (error: ConnectError) => void,
  ) {
    this.trust = trust;
    this.resolve = resolve;
    this.reject = reject;
    this.timer = setTimeout(() => {
      const greets =
        this.tunnel === null ? 'no NBD greeting from the server' : 'the handshake did not finish';
      const what = this.isOpen ? greets : 'no response';
      this.fail(`${what} within ${timeoutMs} ms`, true);
    }, timeoutMs);
    this.socket = RemoteSocket.connect(uri, () => {
      this.isOpen = true;
    });
    const sink = { write: (bytes: Uint8Array) => this.socket.socket.write(bytes) };
    this.handshake = new ClientHandshake(uri.exportName, sink, trust !== null, writer);
    this.listen();
  }

  private listen(): void {
    this.socket.use({
      received: (bytes, count) => this.received(bytes, count),
      // What TLS has to say (our certificate, say) is a server's no, not its absence.
      ended: (code) => {
        const why = code === '' ? this.hungUp() : wordsOf(code);
        this.fail(why, this.tunnel === null || code === '');
      },
    });
  }

  /** With TLS 1.3 a server says no to our certificate when the handshake is over, often without a word. */
  private hungUp(): string {
    if (this.tunnel === null || this.trust?.psk !== null) {
      return 'the server closed the connection during the handshake';
    }
    const reason =
      this.trust.cert === null ? 'require a client certificate' : 'not trust our certificate';
    return `the server closed the connection after the TLS handshake: it may ${reason}`;
  }

  fail(why: string, isAbsence: boolean): void {
    clearTimeout(this.timer);
    this.isGivenUp = true;
    this.tunnel?.abandon();
    this.socket.destroy();
    this.reject(new ConnectError(why, isAbsence, this.handshake.refusal));
  }

  private received(bytes: Uint8Array, count: number): void {
    const { handshake } = this;
    const taken = handshake.consume(bytes, 0, count);
    if (handshake.state === 'CLOSED') {
      this.fail(handshake.failure, handshake.refusal === REPLY.ERR_UNKNOWN);
    } else if (taken < count) {
      this.fail('the server sent unexpected data during the handshake', false);
    } else if (handshake.state === 'TLS') void this.secure();
    else if (handshake.facts !== undefined) {
      clearTimeout(this.timer);
      this.socket.detach();
      this.resolve({ socket: this.socket, facts: handshake.facts });
    }
  }

  /** The socket goes to the TLS thread; the handshake goes on on what comes back. */
  private async secure(): Promise<void> {
    const { trust, socket } = this;
    const fd = fdOf(socket.socket);
    if (trust === null || fd === undefined) {
      this.fail('the server closed the connection during the handshake', true);
      return;
    }
    const [peer, trace] = [socket.peer(), socket.trace()];
    this.tunnel = startTunnel(fd, trust);
    socket.destroy();
    try {
      this.socket = RemoteSocket.behindTls(await this.tunnel.done, peer, trace);
    } catch (error) {
      this.fail((error as Error).message, false);
      return;
    }
    if (this.isGivenUp) {
      this.socket.destroy();
      return;
    }
    this.listen();
    this.handshake.secured();
  }
}

const WORDS: Readonly<Record<string, string>> = {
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

export function wordsOf(code: string): string {
  return WORDS[code] ?? code;
}
