/**
 * The messages between the daemon's main thread and its two TLS threads. The terminator
 * (terminator-main.ts) is the TLS server for NBD clients. The tunnel thread (tunnel-main.ts) is the
 * TLS client for remote legs, which are NBD exports that store copies of a mirror. Messages are
 * plain data, because `postMessage` clones them.
 */
import type { TlsCredentials } from './credentials.ts';
import type { ClientTlsConfig } from './client-config.ts';

/** The identity of a client, as far as the TLS handshake authenticated it. */
export interface TlsPeer {
  /** The protocol version: "TLSv1.2" or "TLSv1.3". */
  readonly protocol: string;
  /**
   * The values of each attribute in the certificate's subject, or null if the client presented no
   * verified certificate.
   */
  readonly subject: Readonly<Record<string, readonly string[]>> | null;
  /** The identity of the pre-shared key that the client used, or null if it used none. */
  readonly psk: string | null;
}

/**
 * The descriptors of one connection, which the TLS thread takes over. `id` identifies the
 * connection in later messages.
 */
export interface TlsSocketFds {
  readonly id: number;
  /** The socket that carries TLS. NBD_OPT_STARTTLS has already been acknowledged on this socket. */
  readonly fd: number;
  /** The thread's end of the socket pair that carries the plaintext. */
  readonly plainFd: number;
}

/**
 * Notifies a TLS thread that the main thread no longer needs a connection. The effect depends on
 * the state of the connection:
 *
 * - During the handshake, either thread cancels the handshake.
 * - After the handshake, the terminator gives the client time to read the remaining data, and
 *   closes the connection at the latest when `AcceptMessage.timeoutMs` has passed since this
 *   message.
 * - After the handshake, the tunnel thread ignores this message.
 */
export interface AbandonMessage {
  readonly kind: 'abandon';
  readonly id: number;
}

/** Asks the terminator to perform the TLS handshake with a client within `timeoutMs`. */
export interface AcceptMessage extends TlsSocketFds {
  readonly kind: 'client';
  /**
   * The bytes that the main thread has already read from the client since STARTTLS was
   * acknowledged.
   */
  readonly earlyData: Uint8Array;
  readonly timeoutMs: number;
}

/**
 * A message to the terminator. `credentials` sets the certificates and keys for subsequent clients.
 */
export type ToTerminator =
  | { readonly kind: 'credentials'; readonly credentials: TlsCredentials }
  | AcceptMessage
  | AbandonMessage;

/** Asks the tunnel thread to perform the TLS handshake with a server. */
export interface ConnectMessage extends TlsSocketFds {
  readonly kind: 'server';
  readonly trust: ClientTlsConfig;
}

/** A message to the tunnel thread. */
export type ToTunnel = ConnectMessage | AbandonMessage;

/** Describes how the connection between the tunnel thread and a server ended. */
export interface TlsCloseInfo {
  /**
   * True if the server ended the connection, which means that an end-of-file or a reset was seen on
   * the socket to the server.
   */
  readonly closedByServer: boolean;
  /**
   * The reason, as text for log and error messages. Empty if the connection closed without an
   * error.
   */
  readonly reason: string;
}

/**
 * A message from a TLS thread to the main thread. Each connection gets exactly one `secured` or
 * `failed` message, which reports the result of its handshake.
 *
 * In a `secured` message from the terminator, `peer` is the authenticated identity of the client (a
 * `TlsPeer`). In one from the tunnel thread, `peer` is always null, because that thread connects to
 * servers and has no client to identify.
 */
export type FromTlsThread<Peer> =
  | { readonly kind: 'secured'; readonly id: number; readonly peer: Peer }
  | { readonly kind: 'failed'; readonly id: number; readonly reason: string }
  /** Sent only by the tunnel thread, once, when a secured connection has closed. */
  | ({ readonly kind: 'ended'; readonly id: number } & TlsCloseInfo);
