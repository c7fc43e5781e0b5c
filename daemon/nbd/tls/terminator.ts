// The server side of TLS.
import { getContext, releaseContext } from './context.ts';
import { tlsConfigError, checkCertificateDates, type TlsCredentials } from './credentials.ts';
import { TlsHandshake } from './handshake.ts';
import type { Validity } from './x509.ts';

function checkServerCertificate({ cert }: TlsCredentials): string | undefined {
  const error = checkCertificateDates(cert);
  return error === undefined ? undefined : `server-cert.pem: ${error}`;
}

/** Parses the credentials and sets up one session, so that a problem is reported now and not to each client. */
function checkUsable(credentials: TlsCredentials): TlsCredentials {
  new TlsHandshake(credentials, { lane: 'local', source: '' }).session.release();
  return credentials;
}

/** Holds the credentials for new connections, which a reload can replace. */
export class TlsTerminator {
  credentials: TlsCredentials;

  /** @throws ControlError with code `bad-config` if OpenSSL is unavailable or rejects the credentials. */
  constructor(credentials: TlsCredentials) {
    this.credentials = checkUsable(credentials);
  }

  /**
   * A message if the server's certificate is expired or not yet valid, so that verifying clients
   * will reject it. Otherwise undefined.
   */
  get certificateError(): string | undefined {
    return checkServerCertificate(this.credentials);
  }

  get validities(): readonly Validity[] {
    return getContext(this.credentials).validities;
  }

  /**
   * Replaces the credentials for future clients. Established connections are not affected.
   * @throws ControlError with code `bad-config` if the certificate has changed and the new one is
   *   expired or not yet valid.
   */
  reload(credentials: TlsCredentials): void {
    // Check only a changed certificate, so that new keys and revocations take effect even if the
    // current certificate has expired.
    const isNew = credentials.cert !== this.credentials.cert;
    const error = isNew ? checkServerCertificate(credentials) : undefined;
    if (error !== undefined) throw tlsConfigError(error);
    const previous = this.credentials;
    this.credentials = checkUsable(credentials);
    releaseContext(previous);
  }
}
