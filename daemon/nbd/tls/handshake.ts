/*
 * Configures OpenSSL for a connection, and passes the steps of its handshake to a handshake thread.
 * The versions, ciphers and limits are all set here, so that they do not depend on Node's defaults.
 */
import { isIP } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import {
  OPENSSL,
  OPENSSL_3_2,
  openssl,
  readPointer,
  type Pointer,
} from '../../host/data-path/openssl.ts';
import type { ClientTlsConfig } from './client-config.ts';
import { check, getContext, getDefaultStore, type TlsContext } from './context.ts';
import { NO_CERTIFICATES, tlsConfigError, type TlsCredentials } from './credentials.ts';
import type { StepResult, TlsPeer } from './handshake-step.ts';
import { HANDSHAKE_THREADS, type Job, type Lane } from './handshake-threads.ts';
import { BIO_BYTES, takeError, TlsSession } from './session.ts';
import type { Validity } from './x509.ts';

/**
 * Cipher suites for pre-shared keys with forward secrecy, in order of preference. The TLS 1.3
 * suites are limited to SHA-256, because OpenSSL assumes SHA-256 for a key that specifies no hash
 * and cannot use such a key with another hash.
 */
const PSK_CIPHERS =
  'TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256:ECDHE-PSK-CHACHA20-POLY1305:DHE-PSK-AES256-GCM-SHA384:DHE-PSK-AES128-GCM-SHA256';

/** Cipher suites for certificates, in order of preference. All are AEAD, and have forward secrecy. */
const CERTIFICATE_CIPHERS = [
  'TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256',
  'ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-ECDSA-CHACHA20-POLY1305',
  'ECDHE-RSA-AES128-GCM-SHA256:ECDHE-RSA-AES256-GCM-SHA384:ECDHE-RSA-CHACHA20-POLY1305',
  'DHE-RSA-AES128-GCM-SHA256:DHE-RSA-AES256-GCM-SHA384:DHE-RSA-CHACHA20-POLY1305',
].join(':');

/** All that the other side may send before the handshake has succeeded. */
export const MAX_HANDSHAKE_BYTES = 64 * 1024;
/**
 * The size of the other side's certificates, which OpenSSL checks before it parses any. A server gets
 * more, because the limit also applies to the list of authorities from which it accepts clients.
 */
const MAX_CHAIN_BYTES = { fromClient: 16 * 1024, fromServer: 32 * 1024 };
const MAX_INTERMEDIATE_CERTIFICATES = 8;

/** Decides which thread runs a handshake, and when. See handshake-threads.ts. */
export interface HandshakeOrigin {
  /** The lane `peers` also restricts the connection to TLS 1.3 with a pre-shared key. */
  readonly lane: Lane;
  readonly source: string;
}

/** One side of a handshake. The caller must release `session`, but not while `isBusy`. */
export class TlsHandshake {
  readonly session: TlsSession;
  readonly isClient: boolean;
  /** The result of the last step. */
  result: StepResult | undefined;
  private readonly context: TlsContext;
  private readonly keys: TlsCredentials['psk'];
  private readonly origin: HandshakeOrigin;
  private receivedBytes = 0;
  private job: Job | undefined;

  /** @throws ControlError with code `bad-config` if OpenSSL rejects a setting. */
  constructor(settings: TlsCredentials | ClientTlsConfig, origin: HandshakeOrigin) {
    const isForPeers = origin.lane === 'peers';
    const config = isForPeers ? { ...settings, ...NO_CERTIFICATES } : settings;
    const isClient = 'serverName' in config;
    this.isClient = isClient;
    this.origin = origin;
    this.keys = isClient ? [config.psk].filter((key) => key !== null) : config.psk;
    this.context = getContext(config);
    this.session = createSession(this.context);
    try {
      const { ssl } = this.session.handle;
      const usesKeys = this.keys.length > 0;
      const usesCertificates = isClient ? !usesKeys : config.cert !== null;
      configureProtocol(ssl, isForPeers, usesKeys, usesCertificates);
      const maxChainBytes = isClient ? MAX_CHAIN_BYTES.fromServer : MAX_CHAIN_BYTES.fromClient;
      limitCertificates(ssl, usesCertificates ? maxChainBytes : 0);
      if (isClient) configureClient(ssl, config);
      else configureServer(ssl, config);
    } catch (error) {
      this.session.release();
      throw error;
    }
  }

  /** The certificates and revocation lists on which a client has relied, once it has succeeded. */
  get validities(): readonly Validity[] {
    return [...this.context.validities, ...(this.result?.chain ?? [])];
  }

  /** True while the session belongs to a handshake thread. */
  get isBusy(): boolean {
    return this.job !== undefined;
  }

  /**
   * Starts to process `ciphertext`, and returns the number of bytes taken. `onDone` receives the other
   * side's identity if the handshake has succeeded. Otherwise, check `session.failure` and `session.hasEnded`.
   */
  advance(ciphertext: Uint8Array, onDone: (peer: TlsPeer | null) => void): number {
    assert(!this.isBusy, 'a TLS handshake has two steps at a time');
    const { session, isClient, keys, origin } = this;
    const bytes = Math.min(ciphertext.length, MAX_HANDSHAKE_BYTES - this.receivedBytes);
    const taken = bytes > 0 ? openssl().BIO_write(session.handle.bio, ciphertext, bytes) : 0;
    assert(taken === bytes, 'OpenSSL has not consumed its input');
    this.receivedBytes += bytes;
    this.job = {
      step: {
        handle: session.handle,
        isClient,
        keys,
        keyIdentity: this.result?.keyIdentity ?? null,
      },
      source: origin.source,
      receivedBytes: this.receivedBytes,
      onDone: (result) => {
        this.job = undefined;
        this.result = result;
        const isTooLarge = result.peer === null && this.receivedBytes === MAX_HANDSHAKE_BYTES;
        session.failure = result.failure ?? (isTooLarge ? 'excessive message size' : null);
        session.hasEnded = result.hasEnded;
        onDone(result.peer);
      },
    };
    HANDSHAKE_THREADS[origin.lane].submit(this.job);
    return bytes;
  }

  /** Withdraws a step that has not started, whose `onDone` is then never called. */
  cancel(): void {
    if (this.job !== undefined && HANDSHAKE_THREADS[this.origin.lane].cancel(this.job))
      this.job = undefined;
  }
}

function createSession(context: TlsContext): TlsSession {
  const c = openssl();
  const ssl = c.SSL_new(context.pointer);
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
  isForPeers: boolean,
  usesKeys: boolean,
  usesCertificates: boolean,
): void {
  const c = openssl();
  const minVersion = isForPeers ? OPENSSL.TLS1_3_VERSION : OPENSSL.TLS1_2_VERSION;
  check(c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_SET_MIN_PROTO_VERSION, minVersion, null));
  c.SSL_set_options(ssl, OPENSSL.SSL_OP_NO_TICKET | OPENSSL.SSL_OP_NO_RENEGOTIATION);
  const names =
    `${usesKeys ? PSK_CIPHERS : ''}:${usesCertificates ? CERTIFICATE_CIPHERS : ''}`.split(':');
  check(c.SSL_set_ciphersuites(ssl, names.filter((name) => name.startsWith('TLS_')).join(':')));
  check(c.SSL_set_cipher_list(ssl, names.filter((name) => !name.startsWith('TLS_')).join(':')));
}

function limitCertificates(ssl: Pointer<'SSL'>, maxBytes: number): void {
  const c = openssl();
  c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_SET_MAX_CERT_LIST, maxBytes, null);
  c.SSL_set_verify_depth(ssl, MAX_INTERMEDIATE_CERTIFICATES);
  // With compression, the received bytes would not tell how much there is to parse.
  c.SSL_set_options(ssl, OPENSSL_3_2.SSL_OP_NO_RX_CERTIFICATE_COMPRESSION);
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
}

function configureClient(ssl: Pointer<'SSL'>, { serverName, ca, psk }: ClientTlsConfig): void {
  const c = openssl();
  c.SSL_set_connect_state(ssl);
  c.SSL_set_verify(ssl, OPENSSL.SSL_VERIFY_PEER, null);
  // No authority is trusted, so a server without the key cannot use a certificate instead.
  if (psk !== null) return;
  if (ca === null)
    check(c.SSL_ctrl(ssl, OPENSSL.SSL_CTRL_SET_VERIFY_CERT_STORE, 1, getDefaultStore()));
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
