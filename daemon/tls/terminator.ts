/** The server side of TLS, with its current credentials. */
import { openssl } from '../ffi/openssl.ts';
import { tlsConfigError, checkCertificateDates, type TlsCredentials } from './credentials.ts';

function checkServerCertificate({ cert }: TlsCredentials): string | undefined {
  const error = checkCertificateDates(cert);
  return error === undefined ? undefined : `server-cert.pem: ${error}`;
}

export class TlsTerminator {
  credentials: TlsCredentials;

  /** @throws ControlError with code `bad-config` if this build of Node.js cannot provide TLS. */
  constructor(credentials: TlsCredentials) {
    openssl();
    this.credentials = credentials;
  }

  /**
   * A message if the server's certificate is expired or not yet valid, so that verifying clients
   * will reject it. Otherwise undefined.
   */
  get certificateError(): string | undefined {
    return checkServerCertificate(this.credentials);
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
    this.credentials = credentials;
  }
}
