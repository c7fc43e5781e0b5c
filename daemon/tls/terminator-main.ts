/**
 * The entry point of the worker thread that terminates TLS for all NBD clients.
 *
 * For each client, the main thread (terminator.ts) sends the descriptor of the client's socket and
 * one end of a socket pair. This thread performs the TLS handshake and then relays data between the
 * two, encrypting and decrypting. The daemon serves the other end of the pair like any unencrypted
 * client. TLS therefore affects other connections only through the CPU time that this thread uses.
 */
import { Socket } from 'node:net';
import { createServer, DEFAULT_CIPHERS, type TLSSocket } from 'node:tls';
import { parentPort } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { PSK_CIPHERS } from './ciphers.ts';
import { toSecureContextOptions, type TlsCredentials } from './credentials.ts';
import type { FromTlsThread, AcceptMessage, TlsPeer, ToTerminator } from './messages.ts';
import { describeClientTlsError, isHangUp } from './error-messages.ts';

assert(parentPort !== null, 'this file is the entry of a worker thread');
const port = parentPort;
let credentials: TlsCredentials | null = null;
/** For each connection ID, the action to take when the main thread abandons that connection. */
const abandonHandlers = new Map<number, () => void>();

port.on('message', (message: ToTerminator) => {
  switch (message.kind) {
    case 'credentials':
      credentials = message.credentials;
      return;
    case 'client':
      serve(message);
      return;
    case 'abandon':
      abandonHandlers.get(message.id)?.();
      return;
  }
});

function post(message: FromTlsThread<TlsPeer>): void {
  port.postMessage(message);
}

function serve({ id, fd, plainFd, earlyData, timeoutMs }: AcceptMessage): void {
  assert(credentials !== null, 'a TLS client arrived before the credentials were loaded');
  const duplex = { readable: true, writable: true };
  // The client's socket is not half-open, so that a client that leaves during the handshake is
  // noticed immediately.
  const raw = new Socket({ fd, ...duplex });
  const plain = new Socket({ fd: plainFd, ...duplex, allowHalfOpen: true });
  let isHandshakeDone = false;
  const fail = (reason: string): void => {
    if (isHandshakeDone) return;
    isHandshakeDone = true;
    abandonHandlers.delete(id);
    raw.destroy();
    plain.destroy();
    post({ kind: 'failed', id, reason });
  };
  abandonHandlers.set(id, () => fail('the TLS handshake was canceled'));
  let pskIdentity: string | null = null;
  const onError = (error: Error, certificateError: string | null): void => {
    // A hangup suggests a TLS problem only if the client can have seen our certificate.
    const hasSpoken = earlyData.length + raw.bytesRead > 0;
    const usesCertificate = hasSpoken && credentials?.cert !== null && pskIdentity === null;
    const hasLeft = isHangUp(error) && certificateError === null && !usesCertificate;
    fail(hasLeft ? '' : describeClientTlsError(error, certificateError));
  };
  raw.on('error', (error) => onError(error, null));
  // Each client gets its own tls.Server. A server is needed because a bare TLSSocket does not
  // enforce certificate verification, and creating one per client ensures that it has the current
  // credentials.
  const server = createServer({
    ...toServerOptions(credentials),
    handshakeTimeout: timeoutMs,
    ...(credentials.psk.length > 0 && {
      pskCallback: (_socket: TLSSocket, identity: string): Uint8Array | null => {
        const key = credentials?.psk.find(([known]) => known === identity)?.[1];
        if (key === undefined) return null;
        pskIdentity = identity;
        return Buffer.from(key, 'hex');
      },
    }),
  });
  // This event reports every failed handshake, whichever side ended it.
  server.on('tlsClientError', (error, socket) => onError(error, getAuthorizationError(socket)));
  server.on('secureConnection', (socket) => {
    if (isHandshakeDone) return;
    if (credentials?.ca !== null && !socket.authorized && !isPskAuthenticated(socket)) {
      fail(describeClientTlsError(new Error('no certificate'), getAuthorizationError(socket)));
      return;
    }
    isHandshakeDone = true;
    // Now that the handshake is done, answer an `abandon` message by closing the socket after
    // `timeoutMs`, so that the client has time to read the remaining data.
    abandonHandlers.set(id, () => setTimeout(() => socket.destroy(), timeoutMs));
    socket.on('close', () => abandonHandlers.delete(id));
    socket.allowHalfOpen = true;
    pipeBothWays(socket, plain);
    post({ kind: 'secured', id, peer: identifyPeer(socket, pskIdentity) });
  });
  if (earlyData.length > 0) raw.unshift(Buffer.from(earlyData));
  server.emit('connection', raw);
}

function toServerOptions(tlsCredentials: TlsCredentials): object {
  const certificateCiphers = tlsCredentials.cert === null ? '' : `:${DEFAULT_CIPHERS}`;
  return {
    ...toSecureContextOptions(tlsCredentials),
    minVersion: 'TLSv1.2',
    requestCert: tlsCredentials.ca !== null,
    // Since Node.js 24, `rejectUnauthorized` also rejects a client that has a pre-shared key but no
    // certificate. If such keys are configured, the 'secureConnection' handler in `serve` verifies
    // client certificates instead.
    rejectUnauthorized: tlsCredentials.psk.length === 0,
    ...(tlsCredentials.psk.length > 0 && {
      ciphers: `${PSK_CIPHERS}${certificateCiphers}`,
      dhparam: 'auto',
    }),
  };
}

/**
 * Returns the code with which verification of the client's certificate failed, or null if there is
 * no such error. Node's types declare an Error here, but the value is a string.
 */
function getAuthorizationError({ authorizationError }: TLSSocket): string | null {
  return (authorizationError as unknown as string | null | undefined) ?? null;
}

function pipeBothWays(secure: TLSSocket, plain: Socket): void {
  secure.on('error', () => plain.destroy());
  plain.on('error', () => secure.destroy());
  secure.on('close', () => plain.destroy());
  // Send the remaining data and the TLS close notification before closing.
  plain.on('close', () => secure.destroySoon());
  // Also close the TLS socket when the plaintext socket emits 'end'. Waiting for 'close' is not
  // enough, because the half-open plaintext socket closes only after the client has closed, and the
  // client may never do so.
  plain.on('end', () => secure.destroySoon());
  secure.pipe(plain);
  plain.pipe(secure);
}

/**
 * Returns the identity that the handshake authenticated. `pskIdentity` names the key that OpenSSL
 * looked up for this client, and counts only if the handshake really used that key.
 */
function identifyPeer(socket: TLSSocket, pskIdentity: string | null): TlsPeer {
  const protocol = socket.getProtocol() ?? '';
  const psk = isPskAuthenticated(socket) ? pskIdentity : null;
  const { subject } = socket.getPeerCertificate() as {
    readonly subject?: Readonly<Record<string, string | string[]>>;
  };
  if (subject === undefined || !socket.authorized) return { protocol, subject: null, psk };
  const entries = Object.entries(subject).map(([name, value]) => [name, [value].flat()] as const);
  return { protocol, subject: Object.fromEntries(entries), psk };
}

/**
 * Returns true if the client proved that it has a pre-shared key. A key lookup alone proves
 * nothing, because TLS 1.3 falls back to certificates if the hash of the cipher suite differs from
 * the hash of the key.
 *
 * In TLS 1.2, the name of the cipher suite shows that a key was used. In TLS 1.3, a handshake with
 * a key looks like a resumed session. A real resumption is impossible here, because each client has
 * its own tls.Server with its own session ticket secrets.
 */
function isPskAuthenticated(socket: TLSSocket): boolean {
  return socket.isSessionReused() || socket.getCipher().name.includes('PSK');
}
