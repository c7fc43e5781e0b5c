/** What went wrong in TLS, as one clause for people. */

import type { ClientTlsConfig } from './client-config.ts';

type Peer = 'server' | 'client';

/** By Node's and OpenSSL's codes; `PEER` stands for who is at the other end, `NAME` for the name that was wanted. */
const MESSAGES_BY_CODE: Readonly<Record<string, string>> = {
  CERT_HAS_EXPIRED: "the PEER's certificate has expired",
  CERT_NOT_YET_VALID: "the PEER's certificate is not valid yet",
  CERT_REVOKED: "the PEER's certificate is revoked",
  CRL_HAS_EXPIRED: 'the certificate revocation list (ca-crl.pem) has expired',
  UNABLE_TO_GET_CRL: 'ca-crl.pem has no revocation list for the issuer of the certificate',
  INVALID_PURPOSE: "the PEER's certificate is not valid for use by a PEER",
  ERR_TLS_CERT_ALTNAME_INVALID: "the server's certificate is not valid for NAME",
  ERR_TLS_HANDSHAKE_TIMEOUT: 'the PEER did not finish the TLS handshake in time',
};
const UNKNOWN_CA_CODES = [
  'DEPTH_ZERO_SELF_SIGNED_CERT',
  'SELF_SIGNED_CERT_IN_CHAIN',
  'UNABLE_TO_GET_ISSUER_CERT',
  'UNABLE_TO_GET_ISSUER_CERT_LOCALLY',
  'UNABLE_TO_VERIFY_LEAF_SIGNATURE',
  'CERT_SIGNATURE_FAILURE',
  'CERT_UNTRUSTED',
];
/** What OpenSSL finds itself, and alerts that the other end has sent, as its codes end. */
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
    'the PEER has no version, cipher or key in common with us',
  ],
  [
    /NO_SHARED_CIPHER|UNSUPPORTED_PROTOCOL|NO_SUITABLE_SIGNATURE|PSK_IDENTITY_NOT_FOUND/,
    'the PEER has no version, cipher or key in common with us',
  ],
  [/PEER_DID_NOT_RETURN_A_CERTIFICATE/, 'the PEER did not present a certificate'],
  [/HTTP_REQUEST|WRONG_VERSION_NUMBER/, 'the PEER sent data that is not TLS'],
];

/** Why a server is not the one we want, or does not want us. */
export function describeServerTlsError(
  error: NodeJS.ErrnoException,
  trust: ClientTlsConfig,
): string {
  const { code = '' } = error;
  // Libraries differ in how they say so (OpenSSL: an illegal parameter, GnuTLS: a decryption error); or it comes with a
  // certificate instead.
  if (trust.psk !== null && (code.includes('ALERT') || UNKNOWN_CA_CODES.includes(code))) {
    return 'the server rejected our pre-shared key';
  }
  return describeTlsError(error, 'server').replace('NAME', trust.serverName);
}

/** The same of an end in the handshake. GnuTLS hangs up without an alert. Null: no error was seen. */
export function describeHandshakeError(
  error: NodeJS.ErrnoException | null,
  trust: ClientTlsConfig,
): string {
  if (error !== null && !isHangUp(error)) return describeServerTlsError(error, trust);
  const guess = trust.psk === null ? 'accept only pre-shared keys' : 'not know our pre-shared key';
  return `the server closed the connection during the TLS handshake: it may ${guess}`;
}

export function isHangUp({ code }: NodeJS.ErrnoException): boolean {
  return code === 'ECONNRESET' || code === 'EPIPE';
}

/** Why a client is not served. `verdict`: what OpenSSL says of his certificate, a code; null: nothing. */
export function describeClientTlsError(
  error: NodeJS.ErrnoException,
  certificateError: string | null,
): string {
  if (certificateError !== null)
    return describeTlsError({ code: certificateError, message: certificateError }, 'client');
  if (isHangUp(error)) {
    return 'the client closed the connection during the TLS handshake: it may not trust our certificate';
  }
  // Of TLS 1.3 and of 1.2.
  if (/BINDER_DOES_NOT_VERIFY|BAD_RECORD_MAC/.test(error.code ?? '')) {
    return "the client's pre-shared key does not match";
  }
  return describeTlsError(error, 'client');
}

function describeTlsError(
  { code = '', message }: Pick<NodeJS.ErrnoException, 'code' | 'message'>,
  peer: Peer,
): string {
  const authority = "the PEER's certificate was issued by an untrusted authority";
  const text =
    MESSAGES_BY_CODE[code] ??
    (UNKNOWN_CA_CODES.includes(code) ? authority : undefined) ??
    MESSAGES_BY_PATTERN.find(([pattern]) => pattern.test(code))?.[1];
  return text?.replaceAll('PEER', peer) ?? extractOpensslReason(message);
}

/** Of OpenSSL's own text, `ID:error:CODE:LIBRARY:FUNCTION:REASON:FILE:LINE:`, only the reason. */
function extractOpensslReason(text: string): string {
  const reason = /:error:\w+:[^:]*:[^:]*:([^:]+):/.exec(text)?.[1] ?? text;
  return reason.replace(/\s+/g, ' ').trim().slice(0, 200);
}
