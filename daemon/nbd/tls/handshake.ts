/*
 * Configures OpenSSL for a connection, and reads the identity that the handshake has authenticated.
 * OpenSSL does all verification, and fails the handshake itself.
 *
 * Each connection has its own SSL_CTX, so it gets the current credentials and has no session to resume.
 */
import { X509Certificate } from 'node:crypto';
import { isIP } from 'node:net';
import tls from 'node:tls';

import {
  openssl,
  registerCallback,
  toPointer,
  type Pointer,
} from '../../host/data-path/openssl.ts';
import type { ClientTlsConfig } from './client-config.ts';
import { readOptionalPem, tlsConfigError, type Pems, type TlsCredentials } from './credentials.ts';
import { BIO_BYTES, takeError, TlsSession } from './session.ts';

/** The identity of the other side, as far as the TLS handshake authenticated it. */
export interface TlsPeer {
  /** The protocol version: "TLSv1.2" or "TLSv1.3". */
  readonly protocol: string;
  /** The values of each attribute in the subject of a verified certificate, or null without one. */
  readonly subject: Readonly<Record<string, readonly string[]>> | null;
  /** The identity of the pre-shared key that the handshake used, or null if it used none. */
  readonly psk: string | null;
}

/**
 * Cipher suites for pre-shared keys with forward secrecy, in order of preference. The TLS 1.3
 * suites are limited to SHA-256, because OpenSSL assumes SHA-256 for a key that specifies no hash
 * and cannot use such a key with another hash.
 */
const PSK_CIPHERS =
  'TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256:ECDHE-PSK-CHACHA20-POLY1305:DHE-PSK-AES256-GCM-SHA384:DHE-PSK-AES128-GCM-SHA256';

const SSL_CTRL = {
  SET_TLSEXT_HOSTNAME: 55,
  CHAIN_CERT: 89,
  SET_VERIFY_CERT_STORE: 106,
  SET_DH_AUTO: 118,
  SET_MIN_PROTO_VERSION: 123,
};
const SSL_OP = { NO_TICKET: 1 << 14, CIPHER_SERVER_PREFERENCE: 1 << 22, NO_RENEGOTIATION: 1 << 30 };
const SSL_VERIFY = { PEER: 1, FAIL_IF_NO_PEER_CERT: 2 };
const X509_V_FLAG = { CRL_CHECK: 4, CRL_CHECK_ALL: 8 };
const TLS1_2_VERSION = 0x303;

/** The pre-shared keys of a connection, and the identity of the last one that OpenSSL has received. */
interface Keyring {
  readonly keys: TlsCredentials['psk'];
  identity: string | null;
}

/** The keys of the handshake that is inside OpenSSL, for the callbacks. */
let activeKeyring: Keyring | null = null;
let serverCallback: Pointer | undefined;
let clientCallback: Pointer | undefined;
let defaultStore: Pointer | null = null;

/** One side of a handshake. The caller must release `session`. */
export class TlsHandshake {
  readonly session: TlsSession;
  readonly keyring: Keyring;

  /** @throws ControlError with code `bad-config` if OpenSSL rejects a setting. */
  constructor(config: TlsCredentials | ClientTlsConfig) {
    const isClient = 'serverName' in config;
    const keys = isClient ? [config.psk].filter((key) => key !== null) : config.psk;
    this.keyring = { keys, identity: null };
    this.session = createSession();
    try {
      const { ssl } = this.session.handle;
      configureProtocol(ssl, keys.length > 0, isClient ? keys.length === 0 : config.cert !== null);
      loadPems(ssl, config);
      if (isClient) configureClient(ssl, config);
      else configureServer(ssl, config);
    } catch (error) {
      this.session.release();
      throw error;
    }
  }

  /** Processes the received ciphertext. Returns the other side's identity once the handshake has succeeded. */
  advance(): TlsPeer | null {
    activeKeyring = this.keyring;
    const isDone = this.session.handshake();
    activeKeyring = null;
    if (!isDone) return null;
    const c = openssl();
    const { ssl } = this.session.handle;
    // A key lookup alone proves nothing, because TLS 1.3 falls back to certificates if the hash of the
    // cipher suite differs from that of the key. In TLS 1.3, a handshake with a key looks like a
    // resumed session. In TLS 1.2, the name of the cipher suite shows that a key was used.
    const cipher = c.SSL_CIPHER_get_name(c.SSL_get_current_cipher(ssl)) ?? '';
    const usesKey = c.SSL_session_reused(ssl) === 1 || cipher.includes('PSK');
    const psk = usesKey ? this.keyring.identity : null;
    return { protocol: c.SSL_get_version(ssl) ?? '', subject: readSubject(ssl), psk };
  }
}

function check(result: number): void {
  if (result !== 1) throw tlsConfigError(`cannot set up TLS: ${takeError()}`);
}

function createSession(): TlsSession {
  const c = openssl();
  const context = c.SSL_CTX_new(c.TLS_method());
  const ssl = c.SSL_new(context) ?? 0n;
  c.SSL_CTX_free(context);
  const halves = new BigUint64Array(2);
  try {
    check(ssl === 0n ? 0 : c.BIO_new_bio_pair(halves, BIO_BYTES, halves.subarray(1), BIO_BYTES));
    const [inner = 0n, bio = 0n] = halves;
    c.SSL_set_bio(ssl, inner, inner);
    return new TlsSession({ ssl, bio });
  } finally {
    c.SSL_free(ssl);
    c.BIO_free(halves[1] ?? null);
  }
}

function configureProtocol(ssl: Pointer, usesKeys: boolean, usesCertificates: boolean): void {
  const c = openssl();
  check(c.SSL_ctrl(ssl, SSL_CTRL.SET_MIN_PROTO_VERSION, TLS1_2_VERSION, null));
  c.SSL_set_options(ssl, SSL_OP.NO_TICKET | SSL_OP.NO_RENEGOTIATION);
  // Node's list bans all PSK suites of TLS 1.2. Ban only those without forward secrecy.
  const defaults = tls.DEFAULT_CIPHERS.replace('!PSK', '!kPSK:!kRSAPSK');
  const names = `${usesKeys ? PSK_CIPHERS : ''}:${usesCertificates ? defaults : ''}`.split(':');
  check(c.SSL_set_ciphersuites(ssl, names.filter((name) => name.startsWith('TLS_')).join(':')));
  check(c.SSL_set_cipher_list(ssl, names.filter((name) => !name.startsWith('TLS_')).join(':')));
}

function loadPems(ssl: Pointer, { cert, key, ca, crl }: Pems): void {
  const c = openssl();
  const store = c.SSL_CTX_get_cert_store(c.SSL_get_SSL_CTX(ssl));
  forEachPem(cert, 'X509_AUX', (x509, i) =>
    i === 0 ? c.SSL_use_certificate(ssl, x509) : c.SSL_ctrl(ssl, SSL_CTRL.CHAIN_CERT, 1, x509),
  );
  forEachPem(key, 'PrivateKey', (pkey) => c.SSL_use_PrivateKey(ssl, pkey));
  forEachPem(
    ca,
    'X509_AUX',
    (x509) => c.X509_STORE_add_cert(store, x509) && c.SSL_add_client_CA(ssl, x509),
  );
  forEachPem(crl, 'X509_CRL', (list) => c.X509_STORE_add_crl(store, list));
  const flags = X509_V_FLAG.CRL_CHECK | X509_V_FLAG.CRL_CHECK_ALL;
  if (crl !== null) check(c.X509_VERIFY_PARAM_set_flags(c.SSL_get0_param(ssl), flags));
}

function configureServer(ssl: Pointer, { ca, psk }: TlsCredentials): void {
  const c = openssl();
  c.SSL_set_accept_state(ssl);
  c.SSL_set_options(ssl, SSL_OP.CIPHER_SERVER_PREFERENCE);
  check(c.SSL_set_num_tickets(ssl, 0));
  // OpenSSL asks for no certificate in a handshake that uses a pre-shared key.
  if (ca !== null) c.SSL_set_verify(ssl, SSL_VERIFY.PEER | SSL_VERIFY.FAIL_IF_NO_PEER_CERT, null);
  if (psk.length === 0) return;
  // Without a context, a server that verifies certificates rejects the keys of TLS 1.3.
  check(c.SSL_set_session_id_context(ssl, 'dmiod', 'dmiod'.length));
  check(c.SSL_ctrl(ssl, SSL_CTRL.SET_DH_AUTO, 1, null));
  c.SSL_set_psk_server_callback(ssl, (serverCallback ??= registerCallback('i:pspi', provideKey)));
}

function configureClient(ssl: Pointer, { serverName, ca, psk }: ClientTlsConfig): void {
  const c = openssl();
  c.SSL_set_connect_state(ssl);
  c.SSL_set_verify(ssl, SSL_VERIFY.PEER, null);
  if (psk !== null) {
    // No authority is trusted, so a server without the key cannot use a certificate instead.
    c.SSL_set_psk_client_callback(ssl, (clientCallback ??= registerCallback('i:pppipi', offerKey)));
    return;
  }
  if (ca === null)
    check(
      c.SSL_ctrl(ssl, SSL_CTRL.SET_VERIFY_CERT_STORE, 1, (defaultStore ??= loadDefaultStore())),
    );
  const parameters = c.SSL_get0_param(ssl);
  const name = serverName.replace(/\.$/, '');
  if (isIP(name) !== 0) {
    check(c.X509_VERIFY_PARAM_set1_ip_asc(parameters, name));
    return;
  }
  // For OpenSSL, an empty name matches every certificate, and a leading dot every subdomain.
  if (!/^\w/.test(name)) throw tlsConfigError(`"${serverName}" is not a valid TLS host name`);
  check(c.X509_VERIFY_PARAM_set1_host(parameters, name, Buffer.byteLength(name)));
  check(c.SSL_ctrl(ssl, SSL_CTRL.SET_TLSEXT_HOSTNAME, 0, Buffer.from(`${name}\0`)));
}

/** Returns the authorities that Node.js trusts. `getCACertificates` exists since Node.js 22.15. */
function loadDefaultStore(): Pointer | null {
  const extraFile = process.env['NODE_EXTRA_CA_CERTS'];
  const pems = (tls as { getCACertificates?: () => string[] }).getCACertificates?.() ?? [
    ...tls.rootCertificates,
    extraFile && readOptionalPem(extraFile),
  ];
  const store = openssl().X509_STORE_new();
  forEachPem(pems.join('\n'), 'X509_AUX', (x509) => openssl().X509_STORE_add_cert(store, x509));
  return store;
}

/** Calls `use`, which returns 1 on success, for each object of one kind in `text`. */
function forEachPem(
  text: string | null,
  kind: 'X509_AUX' | 'X509_CRL' | 'PrivateKey',
  use: (object: Pointer, index: number) => number,
): void {
  if (text === null) return;
  const c = openssl();
  const free = { X509_AUX: c.X509_free, X509_CRL: c.X509_CRL_free, PrivateKey: c.EVP_PKEY_free };
  const bio = c.BIO_new(c.BIO_s_mem());
  c.BIO_write(bio, Buffer.from(text), Buffer.byteLength(text));
  let result = 1;
  for (let i = 0; result === 1; i += 1) {
    // The empty passphrase keeps OpenSSL from prompting for one.
    const object = c[`PEM_read_bio_${kind}`](bio, null, null, '');
    if (object === null) break;
    result = use(object, i);
    free[kind](object);
  }
  c.BIO_free(bio);
  check(result);
  c.ERR_clear_error();
}

/** Implements SSL_psk_server_cb_func: copies the key to `target`, and returns its length or 0. */
function provideKey(_ssl: Pointer, identity: string, target: Pointer, maxBytes: number): number {
  const hex = activeKeyring?.keys.find(([known]) => known === identity)?.[1];
  if (activeKeyring === null || hex === undefined) return 0;
  const bytes = copyIfFits(Buffer.from(hex, 'hex'), target, maxBytes);
  if (bytes > 0) activeKeyring.identity = identity;
  return bytes;
}

/** Implements SSL_psk_client_cb_func. */
function offerKey(...args: [Pointer, Pointer, Pointer, number, Pointer, number]): number {
  const [ssl, , identityTarget, maxIdentityBytes, keyTarget, maxKeyBytes] = args;
  const identity = activeKeyring?.keys[0]?.[0] ?? '';
  if (copyIfFits(Buffer.from(`${identity}\0`), identityTarget, maxIdentityBytes) === 0) return 0;
  return provideKey(ssl, identity, keyTarget, maxKeyBytes);
}

function copyIfFits(bytes: Buffer, target: Pointer, maxBytes: number): number {
  if (bytes.length > maxBytes) return 0;
  openssl().memcpy(target, bytes, bytes.length);
  return bytes.length;
}

function readSubject(ssl: Pointer): TlsPeer['subject'] {
  const c = openssl();
  const x509 = c.SSL_get0_peer_certificate(ssl);
  if (x509 === null || c.SSL_get_verify_result(ssl) !== 0) return null;
  const der = Buffer.alloc(c.i2d_X509(x509, null));
  c.i2d_X509(x509, BigUint64Array.of(toPointer(der)));
  const { subject = {} } = new X509Certificate(der).toLegacyObject() as {
    readonly subject?: Readonly<Record<string, string | string[]>>;
  };
  return Object.fromEntries(Object.entries(subject).map(([name, value]) => [name, [value].flat()]));
}
