/** Translates OpenSSL's errors into short explanations, for both the server and the client. */

import { OPENSSL, openssl } from '../../host/data-path/openssl.ts';
import type { ClientTlsConfig } from './client-config.ts';
import type { TlsSession } from './session.ts';

/**
 * Messages by X509_V_ERR_* code. `PEER` is replaced by "server" or "client", and `NAME` by the
 * expected server name.
 */
const MESSAGES_BY_CODE: readonly (readonly [readonly number[], string])[] = [
  [
    [
      OPENSSL.X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT,
      OPENSSL.X509_V_ERR_CERT_SIGNATURE_FAILURE,
      OPENSSL.X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT,
      OPENSSL.X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN,
      OPENSSL.X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY,
      OPENSSL.X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE,
      OPENSSL.X509_V_ERR_CERT_UNTRUSTED,
    ],
    "the PEER's certificate was issued by an untrusted authority",
  ],
  [
    [OPENSSL.X509_V_ERR_UNABLE_TO_GET_CRL],
    'ca-crl.pem has no revocation list for the issuer of the certificate',
  ],
  [[OPENSSL.X509_V_ERR_CERT_NOT_YET_VALID], "the PEER's certificate is not valid yet"],
  [[OPENSSL.X509_V_ERR_CERT_HAS_EXPIRED], "the PEER's certificate has expired"],
  [
    [OPENSSL.X509_V_ERR_CRL_HAS_EXPIRED],
    'the certificate revocation list (ca-crl.pem) has expired',
  ],
  [[OPENSSL.X509_V_ERR_CERT_REVOKED], "the PEER's certificate is revoked"],
  [[OPENSSL.X509_V_ERR_INVALID_PURPOSE], "the PEER's certificate is not valid for use by a PEER"],
  [
    [OPENSSL.X509_V_ERR_HOSTNAME_MISMATCH, OPENSSL.X509_V_ERR_IP_ADDRESS_MISMATCH],
    "the server's certificate is not valid for NAME",
  ],
];
/**
 * Messages by a part of the error code, for alerts that the peer sent (`ALERT_*`) and for errors
 * that OpenSSL detected locally. The first match wins.
 */
const MESSAGES_BY_PATTERN: readonly (readonly [RegExp, string])[] = [
  [/ALERT_CERTIFICATE_REQUIRED|ALERT_NO_CERTIFICATE/, 'the PEER requires a client certificate'],
  [/ALERT_CERTIFICATE_EXPIRED/, 'the PEER rejected our certificate as expired'],
  [/ALERT_CERTIFICATE_REVOKED/, 'the PEER rejected our certificate as revoked'],
  [
    /ALERT_(UNKNOWN_CA|BAD_CERTIFICATE|CERTIFICATE_UNKNOWN|UNSUPPORTED_CERTIFICATE|ACCESS_DENIED)/,
    'the PEER does not trust our certificate',
  ],
  [
    /ALERT_(HANDSHAKE_FAILURE|INSUFFICIENT_SECURITY|PROTOCOL_VERSION)/,
    'the PEER has no TLS version, cipher or key in common with this host',
  ],
  [
    /NO_SHARED_CIPHER|UNSUPPORTED_PROTOCOL|NO_SUITABLE_SIGNATURE|PSK_IDENTITY_NOT_FOUND/,
    'the PEER has no TLS version, cipher or key in common with this host',
  ],
  [/PEER_DID_NOT_RETURN_A_CERTIFICATE/, 'the PEER did not present a certificate'],
  [/EXCESSIVE_MESSAGE_SIZE/, "the PEER's certificate chain or TLS handshake is too large"],
  [
    /KEY_TOO_SMALL|KEY_TOO_WEAK|DIGEST_ALGORITHM_TOO_WEAK/,
    'the PEER uses a weak key or signature. RSA and DH need 2048 bits, and SHA-1 is not accepted',
  ],
  [/HTTP_REQUEST|WRONG_VERSION_NUMBER/, 'the PEER sent data that is not TLS'],
];

/** Explains the failure of a session in which the daemon is the client. */
export function describeServerTlsError(
  session: TlsSession,
  trust: ClientTlsConfig,
  isSecured: boolean,
): string {
  // Servers answer a wrong key with different alerts (OpenSSL: illegal parameter, GnuTLS:
  // decryption error), or they present a certificate instead.
  const isRejection = /alert|certificate verify|excessive message size/.test(session.failure ?? '');
  if (
    !isSecured &&
    trust.psk !== null &&
    isRejection &&
    !session.failure?.includes('protocol version')
  )
    return 'the server rejected our pre-shared key';
  return describeTlsError(session, 'server').replace('NAME', trust.serverName);
}

/** Explains the failure of a session in which the daemon is the server. */
export function describeClientTlsError(session: TlsSession, isSecured: boolean): string {
  // A wrong key causes the first error in TLS 1.3, and the second in TLS 1.2.
  if (!isSecured && /binder does not verify|bad record mac/.test(session.failure ?? ''))
    return "the client's pre-shared key does not match";
  return describeTlsError(session, 'client');
}

function describeTlsError({ handle, failure }: TlsSession, peer: 'server' | 'client'): string {
  const code = openssl().SSL_get_verify_result(handle.ssl);
  const reason =
    (code === OPENSSL.X509_V_OK ? failure : openssl().X509_verify_cert_error_string(code)) ?? '';
  const name = reason.toUpperCase().replaceAll(' ', '_');
  const entry =
    MESSAGES_BY_CODE.find(([codes]) => codes.includes(code)) ??
    MESSAGES_BY_PATTERN.find(([pattern]) => pattern.test(name));
  return entry?.[1].replaceAll('PEER', peer) ?? reason;
}
