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
import { contextOptions, type TlsCredentials } from './credentials.ts';
import type { FromThread, NewClient, TlsPeer, ToTls } from './messages.ts';
import { clientTlsWords } from './error-messages.ts';

assert(parentPort !== null, 'this file is the entry of a worker thread');
const port = parentPort;
let credentials: TlsCredentials | null = null;
/** What is done with a client when the control thread has let go of him. */
const clients = new Map<number, () => void>();

port.on('message', (message: ToTls) => {
  switch (message.kind) {
    case 'credentials':
      credentials = message.credentials;
      return;
    case 'client':
      serve(message);
      return;
    case 'abandon':
      clients.get(message.id)?.();
      return;
  }
});

function say(message: FromThread<TlsPeer>): void {
  port.postMessage(message);
}

function serve({ id, fd, innerFd, early, timeoutMs }: NewClient): void {
  assert(credentials !== null, 'a TLS client arrived before the credentials were loaded');
  const ends = { readable: true, writable: true };
  // Not half open: who leaves in the handshake is to be noticed at once.
  const raw = new Socket({ fd, ...ends });
  const inner = new Socket({ fd: innerFd, ...ends, allowHalfOpen: true });
  let isOver = false;
  const fail = (why: string): void => {
    if (isOver) return;
    isOver = true;
    clients.delete(id);
    raw.destroy();
    inner.destroy();
    say({ kind: 'failed', id, why });
  };
  clients.set(id, () => fail('the TLS handshake was canceled'));
  raw.on('error', (error) => fail(clientTlsWords(error, null)));
  // A server of its own for each client: only a tls.Server enforces that certificates are believed
  // (a bare TLSSocket does not), and this one always has the credentials of now.
  let asked: string | null = null;
  const server = createServer({
    ...optionsOf(credentials),
    handshakeTimeout: timeoutMs,
    ...(credentials.psk.length > 0 && {
      pskCallback: (_socket: TLSSocket, identity: string): Uint8Array | null => {
        const key = credentials?.psk.find(([known]) => known === identity)?.[1];
        if (key === undefined) return null;
        asked = identity;
        return Buffer.from(key, 'hex');
      },
    }),
  });
  // Of every end in the handshake, whoever made it.
  server.on('tlsClientError', (error, socket) => {
    fail(clientTlsWords(error, verdictOn(socket)));
  });
  server.on('secureConnection', (socket) => {
    if (isOver) return;
    if (credentials?.ca !== null && !socket.authorized && !isByKey(socket)) {
      fail(clientTlsWords(new Error('no certificate'), verdictOn(socket)));
      return;
    }
    isOver = true;
    // What was written may still be read, but not for ever.
    clients.set(id, () => setTimeout(() => socket.destroy(), timeoutMs));
    socket.on('close', () => clients.delete(id));
    socket.allowHalfOpen = true;
    join(socket, inner);
    say({ kind: 'secured', id, peer: peerOf(socket, asked) });
  });
  if (early.length > 0) raw.unshift(Buffer.from(early));
  server.emit('connection', raw);
}

function optionsOf(given: TlsCredentials): object {
  const others = given.cert === null ? '' : `:${DEFAULT_CIPHERS}`;
  return {
    ...contextOptions(given),
    minVersion: 'TLSv1.2',
    requestCert: given.ca !== null,
    // From Node.js 24 on that would reject a client with a key and no certificate, too.
    rejectUnauthorized: given.psk.length === 0,
    ...(given.psk.length > 0 && { ciphers: `${PSK_CIPHERS}${others}`, dhparam: 'auto' }),
  };
}

/** On the client's certificate; null: there is nothing against it. Types call it an Error, it is a code. */
function verdictOn({ authorizationError }: TLSSocket): string | null {
  return (authorizationError as unknown as string | null | undefined) ?? null;
}

/** Bytes both ways, with back-pressure, until either end is gone. */
function join(secure: TLSSocket, inner: Socket): void {
  secure.on('error', () => inner.destroy());
  inner.on('error', () => secure.destroy());
  secure.on('close', () => inner.destroy());
  // What was written still goes out, and then the close notification.
  inner.on('close', () => secure.destroySoon());
  // It closes only when the client does, who need not.
  inner.on('end', () => secure.destroySoon());
  secure.pipe(inner);
  inner.pipe(secure);
}

/** `asked`: the identity whose key OpenSSL has asked for, proved or not. */
function peerOf(socket: TLSSocket, asked: string | null): TlsPeer {
  const protocol = socket.getProtocol() ?? '';
  const psk = isByKey(socket) ? asked : null;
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
function isByKey(socket: TLSSocket): boolean {
  return socket.isSessionReused() || socket.getCipher().name.includes('PSK');
}
