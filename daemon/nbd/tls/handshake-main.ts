/*
 * The entry point of a handshake thread. See handshake-threads.ts.
 *
 * OpenSSL does all verification, and fails the handshake itself. This module supplies the pre-shared
 * keys, and reads the identity that the handshake has authenticated.
 */
import { parentPort } from 'node:worker_threads';

import {
  OPENSSL,
  openssl,
  registerCallback,
  type CallbackArguments,
  type Pointer,
} from '../../host/data-path/openssl.ts';
import type { Step, StepResult, TlsPeer } from './handshake-step.ts';
import { TlsSession } from './session.ts';
import { readChainValidities, toCertificate } from './x509.ts';

const serverCallback = registerCallback('SSL_psk_server_cb_func', provideKey);
const clientCallback = registerCallback('SSL_psk_client_cb_func', offerKey);

// The state of the step that is inside OpenSSL, for the callbacks.
let keys: NonNullable<Step['keys']> = [];
let keyIdentity: string | null = null;

parentPort?.on('message', (step: Step) => parentPort?.postMessage(runStep(step)));

function runStep(step: Step): StepResult {
  const c = openssl();
  const { ssl } = step.handle;
  keys = step.keys ?? keys;
  keyIdentity = step.keyIdentity;
  // Only this thread may call the callbacks, so the session has them only during the step.
  if (keys.length > 0 && step.isClient) c.SSL_set_psk_client_callback(ssl, clientCallback);
  else if (keys.length > 0) c.SSL_set_psk_server_callback(ssl, serverCallback);
  const session = new TlsSession(step.handle);
  c.ERR_clear_error();
  const peer = session.handshake() ? identifyPeer(ssl) : null;
  const chain = peer !== null && step.isClient ? readChainValidities(ssl) : [];
  c.SSL_set_psk_client_callback(ssl, null);
  c.SSL_set_psk_server_callback(ssl, null);
  session.release();
  return { peer, chain, keyIdentity, failure: session.failure, hasEnded: session.hasEnded };
}

function identifyPeer(ssl: Pointer<'SSL'>): TlsPeer {
  const c = openssl();
  // A key lookup alone proves nothing, because TLS 1.3 falls back to certificates if the hash of the
  // cipher suite differs from that of the key. In TLS 1.3, a handshake with a key looks like a
  // resumed session. In TLS 1.2, the name of the cipher suite shows that a key was used.
  const cipher = c.SSL_CIPHER_get_name(c.SSL_get_current_cipher(ssl)) ?? '';
  const usesKey = c.SSL_session_reused(ssl) === 1 || cipher.includes('PSK');
  const psk = usesKey ? keyIdentity : null;
  return { protocol: c.SSL_get_version(ssl) ?? '', subject: readSubject(ssl), psk };
}

/** Implements SSL_psk_server_cb_func: copies the key to `target`, and returns its length or 0. */
function provideKey(
  _ssl: Pointer<'SSL'> | null,
  identity: string | null,
  target: Pointer<'unsigned char'> | null,
  maxBytes: number,
): number {
  const hex = keys.find(([known]) => known === identity)?.[1];
  if (hex === undefined) return 0;
  const bytes = copyIfFits(Buffer.from(hex, 'hex'), target, maxBytes);
  if (bytes > 0) keyIdentity = identity;
  return bytes;
}

/** Implements SSL_psk_client_cb_func. */
function offerKey(...args: CallbackArguments<'SSL_psk_client_cb_func'>): number {
  const [ssl, , identityTarget, maxIdentityBytes, keyTarget, maxKeyBytes] = args;
  const identity = keys[0]?.[0] ?? '';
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
  const { subject = {} } = toCertificate(x509).toLegacyObject() as {
    readonly subject?: Readonly<Record<string, string | string[]>>;
  };
  return Object.fromEntries(Object.entries(subject).map(([name, value]) => [name, [value].flat()]));
}
