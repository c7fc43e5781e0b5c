// Tests that the server releases the descriptors of a TLS connection after hanging up, even if the
// client never closes its end.
import { once } from 'node:events';
import { readdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { connect as connectTls } from 'node:tls';

import { loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { useTlsListener } from '../../support/nbd/tls-listener.ts';

const KEY = '00112233445566778899aabbccddeeff';
const pskFile = join(createTempDir(), 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`, { mode: 0o600 });
const terminator = new TlsTerminator(
  loadTlsCredentials({ certificates: undefined, pskFile, verifyClients: false }),
);
const connectClient = useTlsListener();

const countOpenFds = (): number => readdirSync('/proc/self/fd').length;

/** Opens a TLS session whose client never closes its socket. `timeoutMs` is the handshake timeout. */
async function openSession(timeoutMs: number) {
  const { socket, connection } = await connectClient(terminator, timeoutMs);
  const client = connectTls({
    socket,
    ciphers: 'TLS_AES_128_GCM_SHA256',
    pskCallback: () => ({ identity: 'carol', psk: Buffer.from(KEY, 'hex') }),
    checkServerIdentity: () => undefined,
  }).on('error', () => undefined);
  await pollUntil(() => connection.identity.tls !== null);
  return { client, connection };
}

it('releases a client that does not close, once all data has been sent to it', async () => {
  const { client, connection } = await openSession(200_000);
  const before = countOpenFds();
  const received = once(client, 'data');
  connection.write(Buffer.from('farewell'));
  connection.close();
  await connection.closed;
  expect(countOpenFds()).toBe(before - 1);
  expect(String(await received)).toBe('farewell');
  expect(client.destroyed).toBe(false);
});

it('releases a client that does not read', async () => {
  const { connection } = await openSession(3000);
  const before = countOpenFds();
  // This is more than the kernel buffers.
  connection.write(Buffer.alloc(32 * 2 ** 20));
  connection.close();
  await connection.closed;
  expect(countOpenFds()).toBe(before - 1);
});
