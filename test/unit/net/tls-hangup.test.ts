// Tests that the server releases the descriptors of a TLS connection after hanging up, even if the
// client never closes its end.
import { once } from 'node:events';
import { readdirSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { connect as connectTls, type TLSSocket } from 'node:tls';

import { loadTlsCredentials } from '../../../daemon/tls/credentials.ts';
import { TlsTerminator, type TlsAttempt } from '../../../daemon/tls/terminator.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { useTlsListener } from '../../support/nbd/tls-listener.ts';
import { pollUntil } from '../../support/util/poll.ts';

const KEY = '00112233445566778899aabbccddeeff';
const pskFile = join(createTempDir(), 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`);
const terminator = new TlsTerminator(
  loadTlsCredentials({ certificates: undefined, pskFile, verifyClients: false }),
);
const clients: TLSSocket[] = [];
afterAll(() => {
  for (const client of clients) client.destroy();
});
const connectClient = useTlsListener([terminator]);

interface TlsSession {
  /** The server's socket for the decrypted data. */
  readonly plain: Socket;
  readonly client: TLSSocket;
  /** The server's handle for the connection in the TLS thread. */
  readonly attempt: TlsAttempt;
}

/**
 * Opens a TLS session whose client never closes its socket, and retries if the handshake times out.
 * `timeoutMs` limits the handshake, and also how long the server waits for the client to read the
 * remaining data.
 */
async function openSession(timeoutMs: number): Promise<TlsSession> {
  const { socket, attempt } = await connectClient(terminator, timeoutMs);
  const client = connectTls({
    socket,
    ciphers: 'TLS_AES_128_GCM_SHA256',
    pskCallback: () => ({ identity: 'carol', psk: Buffer.from(KEY, 'hex') }),
    checkServerIdentity: () => undefined,
  }).on('error', () => undefined);
  client.allowHalfOpen = true;
  clients.push(client);
  try {
    return { plain: (await attempt.done).plain, client, attempt };
  } catch (error) {
    if (!String(error).includes('in time')) throw error;
    // A busy machine missed the handshake timeout, so try again.
    client.destroy();
    return openSession(timeoutMs);
  }
}

function countOpenFds(): number {
  return readdirSync('/proc/self/fd').length;
}

/**
 * Waits until at most `expected` file descriptors are open, and returns their number. Rejects after
 * one minute.
 */
async function waitForFdCount(expected: number): Promise<number> {
  await pollUntil(() => countOpenFds() <= expected, {
    description: () => `at most ${expected} file descriptors are open (now ${countOpenFds()})`,
    timeoutMs: 60_000,
    intervalMs: 20,
  });
  return countOpenFds();
}

it('releases a client that does not close, once all data has been sent to it', async () => {
  const { client, plain } = await openSession(200_000);
  const before = countOpenFds();
  const received = once(client, 'data');
  plain.end('farewell', () => plain.destroy());
  // The server has three descriptors: both ends of the plaintext socket pair, and the client's
  // connection.
  expect(await waitForFdCount(before - 3)).toBe(before - 3);
  expect(String(await received)).toBe('farewell');
  expect(client.destroyed).toBe(false);
});

it('releases a client that does not read', async () => {
  const { plain, attempt } = await openSession(500);
  const before = countOpenFds();
  plain.on('error', () => undefined);
  // Fill the buffers of the kernel and of the TLS thread.
  while (plain.writableLength === 0) {
    plain.write(Buffer.alloc(65536));
    await delay(1);
  }
  plain.destroy();
  attempt.abandon();
  expect(await waitForFdCount(before - 3)).toBe(before - 3);
});
