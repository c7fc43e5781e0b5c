/**
 * Entry of the TLS thread: all en- and decryption of the daemon. A client comes as a descriptor; its
 * plain bytes go to and come from one end of a pair of sockets, the other end is served like any
 * client. So TLS costs no other connection anything but this thread's share of the machine.
 */
import { Socket } from 'node:net';
import { createServer, DEFAULT_CIPHERS, type TLSSocket } from 'node:tls';
import { parentPort } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { PSK_CIPHERS } from './ciphers.ts';
import { toSecureContextOptions, type TlsCredentials } from './credentials.ts';
import type { FromTlsThread, AcceptMessage, TlsPeer, ToTerminator } from './messages.ts';
import { describeClientTlsError } from './error-messages.ts';

assert(parentPort !== null, 'this file is the entry of a worker thread');
const port = parentPort;
let credentials: TlsCredentials | null = null;
/** What is done with a client when the control thread has let go of him. */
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
  // Not half open: who leaves in the handshake is to be noticed at once.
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
  raw.on('error', (error) => fail(describeClientTlsError(error, null)));
  // A server of its own for each client: only a tls.Server enforces that certificates are believed
  // (a bare TLSSocket does not), and this one always has the credentials of now.
  let pskIdentity: string | null = null;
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
  // Of every end in the handshake, whoever made it.
  server.on('tlsClientError', (error, socket) => {
    fail(describeClientTlsError(error, getAuthorizationError(socket)));
  });
  server.on('secureConnection', (socket) => {
    if (isHandshakeDone) return;
    if (credentials?.ca !== null && !socket.authorized && !isPskAuthenticated(socket)) {
      fail(describeClientTlsError(new Error('no certificate'), getAuthorizationError(socket)));
      return;
    }
    isHandshakeDone = true;
    // What was written may still be read, but not for ever.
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
    // From Node.js 24 on that would reject a client with a key and no certificate, too.
    rejectUnauthorized: tlsCredentials.psk.length === 0,
    ...(tlsCredentials.psk.length > 0 && {
      ciphers: `${PSK_CIPHERS}${certificateCiphers}`,
      dhparam: 'auto',
    }),
  };
}

/** On the client's certificate; null: there is nothing against it. Types call it an Error, it is a code. */
function getAuthorizationError({ authorizationError }: TLSSocket): string | null {
  return (authorizationError as unknown as string | null | undefined) ?? null;
}

/** Bytes both ways, with back-pressure, until either end is gone. */
function pipeBothWays(secure: TLSSocket, plain: Socket): void {
  secure.on('error', () => plain.destroy());
  plain.on('error', () => secure.destroy());
  secure.on('close', () => plain.destroy());
  // What was written still goes out, and then the close notification.
  plain.on('close', () => secure.destroySoon());
  // It closes only when the client does, who need not.
  plain.on('end', () => secure.destroySoon());
  secure.pipe(plain);
  plain.pipe(secure);
}

/** `asked`: the identity whose key OpenSSL has asked for, proved or not. */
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
 * The client has shown that he holds the key. That it was asked for proves nothing: where the cipher's hash is not the
 * key's, TLS 1.3 goes on with the certificate. A key used there looks like a session resumed, and no client can resume
 * another: each has a server, with secrets for tickets, of its own.
 */
function isPskAuthenticated(socket: TLSSocket): boolean {
  return socket.isSessionReused() || socket.getCipher().name.includes('PSK');
}
