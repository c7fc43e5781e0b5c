/** The control thread's end of the TLS thread. */
import { Socket } from 'node:net';

import { tlsConfigError, checkCertificateDates, type TlsCredentials } from './credentials.ts';
import type { TlsPeer, ToTerminator } from './messages.ts';
import { TlsThread, type HandshakeAttempt, type TlsThreadOwner } from './thread.ts';

const ENTRY = new URL('./terminator-main.js', import.meta.url);

/** A client behind TLS: its plain bytes, and who it is. */
export interface SecuredClient {
  readonly plain: Socket;
  readonly peer: TlsPeer;
}

/** After `abandon` the plain end is closed; who does not read what is left loses it when the time is over. */
export type TlsAttempt = HandshakeAttempt<SecuredClient>;

function checkServerCertificate({ cert }: TlsCredentials): string | undefined {
  const error = checkCertificateDates(cert);
  return error === undefined ? undefined : `server-cert.pem: ${error}`;
}

/** Ends the TLS of clients in a thread of its own. The thread starts with the first client. */
export class TlsTerminator implements TlsThreadOwner<ToTerminator, TlsPeer, SecuredClient> {
  private credentials: TlsCredentials;
  private readonly thread = new TlsThread<ToTerminator, TlsPeer, SecuredClient>(ENTRY, this);

  constructor(credentials: TlsCredentials) {
    this.credentials = credentials;
  }

  /** Why clients that verify the server will not come, as one clause; undefined: nothing is known. */
  get certificateError(): string | undefined {
    return checkServerCertificate(this.credentials);
  }

  /**
   * For the clients to come; those connected keep what they have.
   * @throws ControlError bad-config: a new certificate that is out of date
   */
  reload(credentials: TlsCredentials): void {
    // The one in use may have expired: new keys, and who is revoked, count all the same.
    const isNew = credentials.cert !== this.credentials.cert;
    const error = isNew ? checkServerCertificate(credentials) : undefined;
    if (error !== undefined) throw tlsConfigError(error);
    this.credentials = credentials;
    this.thread.post({ kind: 'credentials', credentials });
  }

  /** `fd` is duplicated before this returns, and stays the caller's to close. */
  start(fd: number, earlyData: Uint8Array, timeoutMs: number): TlsAttempt {
    return this.thread.startHandshake(fd, (ends) => ({
      kind: 'client',
      ...ends,
      earlyData,
      timeoutMs,
    }));
  }

  /** Clients still behind it are cut off. */
  async close(): Promise<void> {
    await this.thread.terminate();
  }

  initialMessages(): readonly ToTerminator[] {
    return [{ kind: 'credentials', credentials: this.credentials }];
  }

  onSecured(_id: number, fd: number, peer: TlsPeer): SecuredClient {
    const ends = { readable: true, writable: true, allowHalfOpen: true };
    return { plain: new Socket({ fd, ...ends }), peer };
  }
}
