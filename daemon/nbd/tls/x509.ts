// Reads facts from OpenSSL's certificates and revocation lists.
import { X509Certificate } from 'node:crypto';

import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { openssl, toPointer, type Pointer } from '../../host/data-path/openssl.ts';

/** The period in which a certificate or revocation list is valid, in milliseconds since the Unix epoch. */
export interface Validity {
  /** For example: the certificate "CN=store" in server-cert.pem. */
  readonly description: string;
  readonly fromMs: number;
  readonly untilMs: number;
}

const MAX_SUBJECT_LENGTH = 100;

/** Returns a copy of the certificate as an object of Node.js. */
export function toCertificate(x509: Pointer<'X509'>): X509Certificate {
  const c = openssl();
  const der = Buffer.allocUnsafeSlow(c.i2d_X509(x509, null));
  c.i2d_X509(x509, BigUint64Array.of(toPointer(der)));
  return new X509Certificate(der);
}

/** `place` says where the certificate is, such as "in ca-cert.pem". */
export function readCertificateValidity(x509: Pointer<'X509'>, place: string): Validity {
  const certificate: Partial<X509Certificate> = toCertificate(x509);
  // Node has no `subject` for a certificate whose subject is empty.
  const { subject = '', validFrom = '', validTo = '' } = certificate;
  const name = escapeControlChars(subject.replaceAll('\n', ',')).slice(0, MAX_SUBJECT_LENGTH);
  const description = `the certificate "${name}" ${place}`;
  return { description, fromMs: Date.parse(validFrom), untilMs: Date.parse(validTo) };
}

/** Returns the validity of each certificate on which a handshake has relied, including the authority. */
export function readChainValidities(ssl: Pointer<'SSL'>): Validity[] {
  const c = openssl();
  // OpenSSL's macros for typed stacks are the same casts.
  const chain = c.SSL_get0_verified_chain(ssl) as bigint | null as Pointer<'OPENSSL_STACK'> | null;
  return Array.from({ length: chain === null ? 0 : c.OPENSSL_sk_num(chain) }, (_, i) =>
    readCertificateValidity(
      c.OPENSSL_sk_value(chain, i) as bigint as Pointer<'X509'>,
      "in the server's chain",
    ),
  );
}

/** Returns nothing for a list that announces no next update, because such a list never expires. */
export function readCrlValidity(list: Pointer<'X509_CRL'>): Validity[] {
  const c = openssl();
  const next = c.X509_CRL_get0_nextUpdate(list);
  if (next === null) return [];
  const description = 'the revocation list in ca-crl.pem';
  return [{ description, fromMs: toMs(c.X509_CRL_get0_lastUpdate(list)), untilMs: toMs(next) }];
}

function toMs(time: Pointer<'ASN1_TIME'> | null): number {
  const c = openssl();
  const bio = c.BIO_new(c.BIO_s_mem());
  c.ASN1_TIME_print(bio, time);
  const text = Buffer.alloc(64);
  const length = c.BIO_read(bio, text, text.length);
  c.BIO_free(bio);
  return Date.parse(text.toString('latin1', 0, length));
}
