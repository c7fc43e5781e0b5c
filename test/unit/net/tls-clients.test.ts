// Who a client behind TLS is taken for, or why he is not served: at once, and in words that are true.
import { copyFileSync, readFileSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';
import { connect as connectTls, type ConnectionOptions } from 'node:tls';

import { loadTlsCredentials } from '../../../daemon/tls/credentials.ts';
import type { TlsPeer } from '../../../daemon/tls/messages.ts';
import { TlsTerminator } from '../../../daemon/tls/terminator.ts';
import { TestCa } from '../../support/nbd/certificates.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { useTlsListener } from '../../support/nbd/tls-listener.ts';

const dir = createTempDir();
const authority = new TestCa(join(dir, 'pki'));
const foreignAuthority = new TestCa(join(dir, 'other'));
const certificates = authority.issue('server', 'server', '/CN=localhost');
const revoked = authority.issue('gone', 'client', '/CN=gone');
const expired = authority.issue('late', 'client', '/CN=late', { days: -1 });
const mallory = foreignAuthority.issue('mallory', 'client', '/CN=mallory');
copyFileSync(authority.createCrl('openssl', [revoked]), join(certificates, 'ca-crl.pem'));
const KEY = 'ab'.repeat(16);
const WRONG_KEY = '07'.repeat(16);
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`);

const certServer = createTerminator({ certificates, pskFile: undefined, verifyClients: true });
const pskServer = createTerminator({ certificates: undefined, pskFile, verifyClients: false });
const dualServer = createTerminator({ certificates, pskFile, verifyClients: false });
const connectClient = useTlsListener([certServer, pskServer, dualServer]);
/** Who waits for it has not been noticed when he left. */
const HANDSHAKE_MS = 60_000;

function createTerminator(files: Parameters<typeof loadTlsCredentials>[0]): TlsTerminator {
  return new TlsTerminator(loadTlsCredentials(files));
}

/** What a client does with his socket. */
type ClientBehavior = (socket: Socket) => unknown;

/** Who the server says is there, or why it has refused him. */
async function identifyClient(
  server: TlsTerminator,
  behavior: ClientBehavior,
  timeoutMs = HANDSHAKE_MS,
): Promise<TlsPeer | string> {
  const { socket, attempt } = await connectClient(server, timeoutMs);
  behavior(socket);
  try {
    const { plain, peer } = await attempt.done;
    plain.destroy();
    return peer;
  } catch (error) {
    return (error as Error).message;
  } finally {
    socket.destroy();
  }
}

const startTls =
  (options: ConnectionOptions): ClientBehavior =>
  (socket) =>
    connectTls({ socket, checkServerIdentity: () => undefined, ...options }).on(
      'error',
      () => undefined,
    );
const ca = readFileSync(join(certificates, 'ca-cert.pem'));
const withCertificate = (folder: string): ClientBehavior => {
  const readPem = (kind: string): Buffer => readFileSync(join(folder, `client-${kind}.pem`));
  return startTls({ ca, cert: readPem('cert'), key: readPem('key') });
};
const withPsk = (identity: string, key: string, options: ConnectionOptions): ClientBehavior => {
  const psk = Buffer.from(key, 'hex');
  return startTls({
    rejectUnauthorized: false,
    pskCallback: () => ({ identity, psk }),
    ...options,
  });
};

const TLS_1_3 = { ciphers: 'TLS_AES_128_GCM_SHA256' };
const TLS_1_2 = { ciphers: 'ECDHE-PSK-CHACHA20-POLY1305', maxVersion: 'TLSv1.2' } as const;
const TLS_1_1 = {
  ciphers: 'DEFAULT:@SECLEVEL=0',
  minVersion: 'TLSv1',
  maxVersion: 'TLSv1.1',
} as const;
const UNTRUSTED_CA = "the client's certificate was issued by an untrusted authority";
const NO_TLS = 'the client sent data that is not TLS';
const WRONG_PSK = "the client's pre-shared key does not match";
const NO_SHARED_CIPHER = 'the client has no version, cipher or key in common with us';
const HUNG_UP =
  'the client closed the connection during the TLS handshake: it may not trust our certificate';

it.each<[string, TlsTerminator, ClientBehavior, string]>([
  [
    'an expired certificate',
    certServer,
    withCertificate(expired),
    "the client's certificate has expired",
  ],
  [
    'a revoked certificate',
    certServer,
    withCertificate(revoked),
    "the client's certificate is revoked",
  ],
  ["a stranger's certificate", certServer, withCertificate(mallory), UNTRUSTED_CA],
  ['no certificate', certServer, startTls({ ca }), 'the client did not present a certificate'],
  ['doubts about ours', certServer, startTls({ ca: [] }), HUNG_UP],
  ['nothing to say', certServer, (socket) => socket.end(), HUNG_UP],
  ['another language', certServer, (socket) => socket.write('GET /\r\n\r\n'), NO_TLS],
  ['TLS of old', certServer, startTls(TLS_1_1), NO_SHARED_CIPHER],
  ['a wrong key in TLS 1.3', pskServer, withPsk('carol', WRONG_KEY, TLS_1_3), WRONG_PSK],
  ['a wrong key in TLS 1.2', pskServer, withPsk('carol', WRONG_KEY, TLS_1_2), WRONG_PSK],
  ["nobody's key in TLS 1.3", pskServer, withPsk('bob', KEY, TLS_1_3), NO_SHARED_CIPHER],
  ["nobody's key in TLS 1.2", pskServer, withPsk('bob', KEY, TLS_1_2), NO_SHARED_CIPHER],
])('a client with %s is refused', async (_, server, behavior, message) => {
  expect(await identifyClient(server, behavior)).toBe(message);
});

it('a client who says nothing for too long is refused', async () => {
  const message = 'the client did not finish the TLS handshake in time';
  expect(await identifyClient(certServer, () => undefined, 100)).toBe(message);
});

it.each([
  ['TLSv1.3', dualServer, TLS_1_3],
  ['TLSv1.3', pskServer, { ciphers: 'TLS_CHACHA20_POLY1305_SHA256' }],
  ['TLSv1.2', pskServer, { ...TLS_1_2, ciphers: 'DHE-PSK-AES256-GCM-SHA384' }],
])('a client is known by his key in %s', async (protocol, server, options) => {
  const carol = { protocol, subject: null, psk: 'carol' };
  expect(await identifyClient(server, withPsk('carol', KEY, options))).toEqual(carol);
});

it('a client is nobody where the cipher goes without the key that was named', async () => {
  // OpenSSL asks for the key, finds that its hash is another one, and goes on with the certificate.
  const options = { ciphers: 'TLS_AES_256_GCM_SHA384' };
  const anonymous = { protocol: 'TLSv1.3', subject: null, psk: null };
  for (const key of [WRONG_KEY, KEY]) {
    expect(await identifyClient(dualServer, withPsk('carol', key, options))).toEqual(anonymous);
  }
});
