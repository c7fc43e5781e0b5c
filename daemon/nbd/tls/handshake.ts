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
  OPENSSL,
  openssl,
  readPointer,
  registerCallback,
  toPointer,
  type CallbackArguments,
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

/** The pre-shared keys of a connection, and the identity of the last one that OpenSSL has received. */
interface Keyring {
  readonly keys: TlsCredentials['psk'];
  identity: string | null;
}

/** The keys of the handshake that is inside OpenSSL, for the callbacks. */
let activeKeyring: Keyring | null = null;
let serverCallback: Pointer<'SSL_psk_server_cb_func'> | undefined;
let clientCallback: Pointer<'SSL_psk_client_cb_func'> | undefined;
let defaultStore: Pointer<'X509_STORE'> | null = null;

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
  const ssl = c.SSL_new(context);
  c.SSL_CTX_free(context);
  if (ssl === null) throw tlsConfigError(`cannot set up TLS: ${takeError()}`);
  const halves = new BigUint64Array(2);
  try {
    check(c.BIO_new_bio_pair(halves, BIO_BYTES, halves.subarray(1), BIO_BYTES));
    c.SSL_set_bio(ssl, readPointer(halves), readPointer(halves));
    return new TlsSession({ ssl, bio: readPointer(halves.subarray(1)) });
  } finally {
    c.SSL_free(ssl);
    c.BIO_free(readPointer(halves.subarray(1)));
  }
}

function configureProtocol(
  ssl: Pointer<'SSL'>,
  usesKeys: boolean,
  usesCertificates: boolean,
): void {
  const c = openssl();
  check(c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_SET_MIN_PROTO_VERSION, OPENSSL.TLS1_2_VERSION, null));
  c.SSL_set_options(ssl, OPENSSL.SSL_OP_NO_TICKET | OPENSSL.SSL_OP_NO_RENEGOTIATION);
  // Node's list bans all PSK suites of TLS 1.2. Ban only those without forward secrecy.
  const defaults = tls.DEFAULT_CIPHERS.replace('!PSK', '!kPSK:!kRSAPSK');
  const names = `${usesKeys ? PSK_CIPHERS : ''}:${usesCertificates ? defaults : ''}`.split(':');
  check(c.SSL_set_ciphersuites(ssl, names.filter((name) => name.startsWith('TLS_')).join(':')));
  check(c.SSL_set_cipher_list(ssl, names.filter((name) => !name.startsWith('TLS_')).join(':')));
}

function loadPems(ssl: Pointer<'SSL'>, { cert, key, ca, crl }: Pems): void {
  const c = openssl();
  const store = c.SSL_CTX_get_cert_store(c.SSL_get_SSL_CTX(ssl));
  forEachPem(cert, 'X509', (x509, i) =>
    i === 0
      ? c.SSL_use_certificate(ssl, x509)
      : c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_CHAIN_CERT, 1, x509),
  );
  forEachPem(key, 'EVP_PKEY', (pkey) => c.SSL_use_PrivateKey(ssl, pkey));
  forEachPem(
    ca,
    'X509',
    (x509) => c.X509_STORE_add_cert(store, x509) && c.SSL_add_client_CA(ssl, x509),
  );
  forEachPem(crl, 'X509_CRL', (list) => c.X509_STORE_add_crl(store, list));
  const flags = OPENSSL.X509_V_FLAG_CRL_CHECK | OPENSSL.X509_V_FLAG_CRL_CHECK_ALL;
  if (crl !== null) check(c.X509_VERIFY_PARAM_set_flags(c.SSL_get0_param(ssl), flags));
}

function configureServer(ssl: Pointer<'SSL'>, { ca, psk }: TlsCredentials): void {
  const c = openssl();
  c.SSL_set_accept_state(ssl);
  c.SSL_set_options(ssl, OPENSSL.SSL_OP_CIPHER_SERVER_PREFERENCE);
  check(c.SSL_set_num_tickets(ssl, 0));
  // OpenSSL asks for no certificate in a handshake that uses a pre-shared key.
  if (ca !== null)
    c.SSL_set_verify(ssl, OPENSSL.SSL_VERIFY_PEER | OPENSSL.SSL_VERIFY_FAIL_IF_NO_PEER_CERT, null);
  if (psk.length === 0) return;
  // Without a context, a server that verifies certificates rejects the keys of TLS 1.3.
  check(c.SSL_set_session_id_context(ssl, Buffer.from('dmiod'), 'dmiod'.length));
  check(c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_SET_DH_AUTO, 1, null));
  c.SSL_set_psk_server_callback(
    ssl,
    (serverCallback ??= registerCallback('SSL_psk_server_cb_func', provideKey)),
  );
}

function configureClient(ssl: Pointer<'SSL'>, { serverName, ca, psk }: ClientTlsConfig): void {
  const c = openssl();
  c.SSL_set_connect_state(ssl);
  c.SSL_set_verify(ssl, OPENSSL.SSL_VERIFY_PEER, null);
  if (psk !== null) {
    // No authority is trusted, so a server without the key cannot use a certificate instead.
    c.SSL_set_psk_client_callback(
      ssl,
      (clientCallback ??= registerCallback('SSL_psk_client_cb_func', offerKey)),
    );
    return;
  }
  if (ca === null)
    check(
      c.SSL_ctrl(
        ssl,
        OPENSSL.SSL_CTRL_SET_VERIFY_CERT_STORE,
        1,
        (defaultStore ??= loadDefaultStore()),
      ),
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
  check(
    c.SSL_ctrl(
      ssl,
      OPENSSL.SSL_CTRL_SET_TLSEXT_HOSTNAME,
      OPENSSL.TLSEXT_NAMETYPE_host_name,
      Buffer.from(`${name}\0`),
    ),
  );
}

/** Returns the authorities that Node.js trusts. `getCACertificates` exists since Node.js 22.15. */
function loadDefaultStore(): Pointer<'X509_STORE'> | null {
  const extraFile = process.env['NODE_EXTRA_CA_CERTS'];
  const pems = (tls as { getCACertificates?: () => string[] }).getCACertificates?.() ?? [
    ...tls.rootCertificates,
    extraFile && readOptionalPem(extraFile),
  ];
  const store = openssl().X509_STORE_new();
  forEachPem(pems.join('\n'), 'X509', (x509) => openssl().X509_STORE_add_cert(store, x509));
  return store;
}

type PemKind = 'X509' | 'X509_CRL' | 'EVP_PKEY';
type PemFunctions = {
  readonly [Kind in PemKind]: readonly [
    read: (
      bio: Pointer<'BIO'> | null,
      into: null,
      ask: null,
      passphrase: Uint8Array,
    ) => Pointer<Kind> | null,
    free: (object: Pointer<Kind>) => void,
  ];
};

/** Calls `use`, which returns 1 on success, for each object of one kind in `text`. */
function forEachPem<Kind extends PemKind>(
  text: string | null,
  kind: Kind,
  use: (object: Pointer<Kind>, index: number) => number,
): void {
  if (text === null) return;
  const c = openssl();
  const functions: PemFunctions = {
    X509: [c.PEM_read_bio_X509_AUX, c.X509_free],
    X509_CRL: [c.PEM_read_bio_X509_CRL, c.X509_CRL_free],
    EVP_PKEY: [c.PEM_read_bio_PrivateKey, c.EVP_PKEY_free],
  };
  const [read, free] = functions[kind];
  const bio = c.BIO_new(c.BIO_s_mem());
  c.BIO_write(bio, Buffer.from(text), Buffer.byteLength(text));
  let result = 1;
  for (let i = 0; result === 1; i += 1) {
    // The empty passphrase keeps OpenSSL from prompting for one.
    const object = read(bio, null, null, Buffer.from('\0'));
    if (object === null) break;
    result = use(object, i);
    free(object);
  }
  c.BIO_free(bio);
  check(result);
  c.ERR_clear_error();
}

/** Implements SSL_psk_server_cb_func: copies the key to `target`, and returns its length or 0. */
function provideKey(
  _ssl: Pointer<'SSL'> | null,
  identity: string | null,
  target: Pointer<'unsigned char'> | null,
  maxBytes: number,
): number {
  const hex = activeKeyring?.keys.find(([known]) => known === identity)?.[1];
  if (activeKeyring === null || hex === undefined) return 0;
  const bytes = copyIfFits(Buffer.from(hex, 'hex'), target, maxBytes);
  if (bytes > 0) activeKeyring.identity = identity;
  return bytes;
}

/** Implements SSL_psk_client_cb_func. */
function offerKey(...args: CallbackArguments<'SSL_psk_client_cb_func'>): number {
  const [ssl, , identityTarget, maxIdentityBytes, keyTarget, maxKeyBytes] = args;
  const identity = activeKeyring?.keys[0]?.[0] ?? '';
  if (copyIfFits(Buffer.from(`${identity}\0`), identityTarget, maxIdentityBytes) === 0) return 0;
  return provideKey(ssl, identity, keyTarget, maxKeyBytes);
}

function copyIfFits(
  bytes: Buffer,
  target: Pointer<'char' | 'unsigned char'> | null,
  maxBytes: number,
): number {
  if (bytes.length > maxBytes) return 0;
  openssl().memcpy(target, bytes, bytes.length);
  return bytes.length;
}

function readSubject(ssl: Pointer<'SSL'>): TlsPeer['subject'] {
  const c = openssl();
  const x509 = c.SSL_get0_peer_certificate(ssl);
  if (x509 === null || c.SSL_get_verify_result(ssl) !== OPENSSL.X509_V_OK) return null;
  const der = Buffer.alloc(c.i2d_X509(x509, null));
  c.i2d_X509(x509, BigUint64Array.of(toPointer(der)));
  const { subject = {} } = new X509Certificate(der).toLegacyObject() as {
    readonly subject?: Readonly<Record<string, string | string[]>>;
  };
  return Object.fromEntries(Object.entries(subject).map(([name, value]) => [name, [value].flat()]));
}
