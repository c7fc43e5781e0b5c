/** What the control thread and the TLS thread say to each other. Plain data, cloned. */
import type { TlsCredentials } from './credentials.ts';
import type { ClientTlsConfig } from './client-config.ts';

/** Who is at the other end, as far as TLS has proved it. */
export interface TlsPeer {
  /** TLSv1.2, TLSv1.3 */
  readonly protocol: string;
  /** Attributes of the certificate's subject, each with its values; null: it has shown none. */
  readonly subject: Readonly<Record<string, readonly string[]>> | null;
  /** The identity of its pre-shared key. */
  readonly psk: string | null;
}

/** One connection behind TLS, for the thread. */
export interface TlsSocketFds {
  readonly id: number;
  /** The socket that speaks TLS, STARTTLS acknowledged, and where the thread puts what that says. */
  readonly fd: number;
  readonly plainFd: number;
}

export interface AbandonMessage {
  readonly kind: 'abandon';
  readonly id: number;
}

export interface AcceptMessage extends TlsSocketFds {
  readonly kind: 'client';
  /** What the client has sent since STARTTLS was acknowledged. */
  readonly earlyData: Uint8Array;
  readonly timeoutMs: number;
}

export type ToTerminator =
  | { readonly kind: 'credentials'; readonly credentials: TlsCredentials }
  | AcceptMessage
  | AbandonMessage;

export interface ConnectMessage extends TlsSocketFds {
  readonly kind: 'server';
  readonly trust: ClientTlsConfig;
}

/** To the thread that is the client of remote legs' servers. */
export type ToTunnel = ConnectMessage | AbandonMessage;

/** How the socket behind a tunnel ended. */
export interface TlsCloseInfo {
  /** The server has ended it: its end, or a reset by it, was read on the very socket. */
  readonly closedByServer: boolean;
  /** One clause; empty: the server closed it without a word. */
  readonly reason: string;
}

/** Of each connection `secured` or `failed`, once. `peer`: who it is, as far as the thread tells. */
export type FromTlsThread<Peer> =
  | { readonly kind: 'secured'; readonly id: number; readonly peer: Peer }
  | { readonly kind: 'failed'; readonly id: number; readonly reason: string }
  /** Of a tunnel, once, after `secured`. */
  | ({ readonly kind: 'ended'; readonly id: number } & TlsCloseInfo);
