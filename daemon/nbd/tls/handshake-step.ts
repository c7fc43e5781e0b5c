// The messages between the control thread (handshake-threads.ts) and a handshake thread (handshake-main.ts).
import type { TlsCredentials } from './credentials.ts';
import type { TlsHandle } from './session.ts';
import type { Validity } from './x509.ts';

/** The identity of the other side, as far as the TLS handshake authenticated it. */
export interface TlsPeer {
  /** The protocol version: "TLSv1.2" or "TLSv1.3". */
  readonly protocol: string;
  /** The values of each attribute in the subject of a verified certificate, or null without one. */
  readonly subject: Readonly<Record<string, readonly string[]>> | null;
  /** The identity of the pre-shared key that the handshake used, or null if it used none. */
  readonly psk: string | null;
}

/** Asks a thread to process the ciphertext that a session has received during its handshake. */
export interface Step {
  readonly handle: TlsHandle;
  readonly isClient: boolean;
  /** The pre-shared keys, of which a client offers the first. Absent if the thread's last step had the same. */
  readonly keys?: TlsCredentials['psk'];
  /** The `keyIdentity` of the session's previous result. */
  readonly keyIdentity: string | null;
}

export interface StepResult {
  /** Null unless the handshake has succeeded. */
  readonly peer: TlsPeer | null;
  /** For a client that has succeeded, the certificates that have authenticated the server. */
  readonly chain?: readonly Validity[];
  /** The identity of the last pre-shared key that OpenSSL has received. */
  readonly keyIdentity: string | null;
  /** This and `hasEnded` are the new values for the `TlsSession`. */
  readonly failure: string | null;
  readonly hasEnded: boolean;
}
