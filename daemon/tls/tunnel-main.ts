/**
 * Entry of the thread in which remote legs speak TLS with their servers: the mirror image of terminator-main.ts.
 * Plain bytes go to and come from one end of a pair of sockets; the leg uses the other like a server's.
 */
import { Socket, isIP } from 'node:net';
import { checkServerIdentity, connect, DEFAULT_CIPHERS, type TLSSocket } from 'node:tls';
import { parentPort } from 'node:worker_threads';

import { assert } from '../../core/base/assert.ts';
import { toSecureContextOptions } from './credentials.ts';
import { PSK_CIPHERS } from './ciphers.ts';
import type { FromTlsThread, ConnectMessage, ToTunnel } from './messages.ts';
import type { ClientTlsConfig } from './client-config.ts';
import { describeHandshakeError, isHangUp, describeServerTlsError } from './error-messages.ts';

assert(parentPort !== null, 'this file is the entry of a worker thread');
const port = parentPort;
/** Tunnels in their handshake. */
const handshakes = new Map<number, () => void>();

port.on('message', (message: ToTunnel) => {
  if (message.kind === 'abandon') handshakes.get(message.id)?.();
  else openTunnel(message);
});

function post(message: FromTlsThread<null>): void {
  port.postMessage(message);
}

function openTunnel({ id, fd, plainFd, trust }: ConnectMessage): void {
  const duplex = { readable: true, writable: true, allowHalfOpen: true };
  const raw = new Socket({ fd, ...duplex });
  const plain = new Socket({ fd: plainFd, ...duplex });
  let isSecure = false;
  let isClosed = false;
  let failure: NodeJS.ErrnoException | null = null;
  const secure = connect({ socket: raw, ...toClientOptions(trust) });

  const end = (): void => {
    if (isClosed) return;
    isClosed = true;
    handshakes.delete(id);
    raw.destroy();
    plain.destroy();
    if (!isSecure) {
      post({ kind: 'failed', id, reason: describeHandshakeError(failure, trust) });
      return;
    }
    const reason = failure === null ? '' : describeServerTlsError(failure, trust);
    post({ kind: 'ended', id, closedByServer: isClosedByServer(failure), reason });
  };
  const fail = (error: Error): void => {
    failure ??= error;
    secure.destroy();
  };
  handshakes.set(id, () => {
    secure.destroy();
    end();
  });
  raw.on('error', fail);
  raw.on('close', end);
  secure.on('error', fail);
  secure.on('close', end);
  secure.on('secureConnect', () => {
    isSecure = true;
    handshakes.delete(id);
    pipeBothWays(secure, plain);
    post({ kind: 'secured', id, peer: null });
  });
}

/** Our own verdict on what it said (a bad record, an alert) is not its end of the connection. */
function isClosedByServer(failure: NodeJS.ErrnoException | null): boolean {
  return failure === null || isHangUp(failure);
}

function toClientOptions(trust: ClientTlsConfig): object {
  const { serverName, psk } = trust;
  const common = { minVersion: 'TLSv1.2', rejectUnauthorized: true };
  if (psk === null) {
    // A name for SNI may not be an address.
    const name = isIP(serverName) === 0 ? { servername: serverName } : {};
    return {
      ...common,
      ...toSecureContextOptions(trust),
      ...name,
      checkServerIdentity: (_: string, cert: Parameters<typeof checkServerIdentity>[1]) =>
        checkServerIdentity(serverName, cert),
    };
  }
  const [identity, key] = psk;
  return {
    ...common,
    ciphers: `${PSK_CIPHERS}:${DEFAULT_CIPHERS}`,
    // No authority is believed: a server without the key may not come with a certificate instead.
    ca: [],
    pskCallback: () => ({ identity, psk: Buffer.from(key, 'hex') }),
    checkServerIdentity: (_: string, cert: object) =>
      Object.keys(cert).length === 0
        ? undefined
        : new Error('the server presented a certificate instead of using the pre-shared key'),
  };
}

/**
 * Bytes both ways, with back-pressure. When the leg has closed its end, what it wrote goes out, then
 * our half is closed, and the server is read to its own end: the fence of the leg waits for that.
 */
function pipeBothWays(secure: TLSSocket, plain: Socket): void {
  // Not before: who leaves in the handshake is to be noticed at once.
  secure.allowHalfOpen = true;
  const halfClose = (): void => {
    secure.unpipe(plain);
    secure.end();
    secure.resume();
  };
  plain.on('error', halfClose);
  plain.on('close', halfClose);
  secure.on('end', () => secure.destroy());
  plain.pipe(secure);
  secure.pipe(plain);
}
