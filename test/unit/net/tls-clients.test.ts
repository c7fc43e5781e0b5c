// Tests how the server identifies a TLS client by certificate or pre-shared key (PSK), and that it
// refuses a bad client promptly and with the correct reason.
import { once } from 'node:events';
import { copyFileSync, readFileSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';
import { connect as connectTls, type ConnectionOptions } from 'node:tls';

import { bindOpenSsl, openssl } from '../../../daemon/host/data-path/openssl.ts';
import { loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import type { TlsPeer } from '../../../daemon/nbd/tls/handshake-step.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { TestCa } from '../../support/nbd/certificates.ts';
import { createSlowHandshake, encodeHandshakeMessage } from '../../support/nbd/hostile-tls.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { useTlsListener } from '../../support/nbd/tls-listener.ts';

const dir = createTempDir();
const authority = new TestCa(join(dir, 'pki'));
const foreignAuthority = new TestCa(join(dir, 'other'));
const certificates = authority.issue('server', 'server', '/CN=localhost');
const revoked = authority.issue('gone', 'client', '/CN=gone');
const expired = authority.issue('late', 'client', '/CN=late', { days: -1 });
const weak = authority.issue('weak', 'client', '/CN=weak', { rsaBits: 1024 });
const mallory = foreignAuthority.issue('mallory', 'client', '/CN=mallory');
copyFileSync(authority.createCrl('openssl', [revoked]), join(certificates, 'ca-crl.pem'));
const KEY = 'ab'.repeat(16);
const WRONG_KEY = '07'.repeat(16);
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`, { mode: 0o600 });

const certServer = createTerminator({ certificates, pskFile: undefined, verifyClients: true });
const pskServer = createTerminator({ certificates: undefined, pskFile, verifyClients: false });
const dualServer = createTerminator({ certificates, pskFile, verifyClients: false });
const strictDualServer = createTerminator({ certificates, pskFile, verifyClients: true });
const rsaServer = createTerminator({
  certificates: authority.issue('rsa', 'server', '/CN=localhost', { rsaBits: 2048 }),
  pskFile: undefined,
  verifyClients: false,
});
const connectClient = useTlsListener();
/** Long enough that only a client whose failure the server has missed reaches this timeout. */
const HANDSHAKE_MS = 60_000;

/** Returns the server side of TLS, with the certificates and keys in `files`. */
function createTerminator(files: Parameters<typeof loadTlsCredentials>[0]): TlsTerminator {
  return new TlsTerminator(loadTlsCredentials(files));
}

/** What a test client does with its socket. */
type ClientBehavior = (socket: Socket) => unknown;

/**
 * Runs a client against `server`, and returns the client's identity or the reason for the refusal.
 */
async function identifyClient(
  server: TlsTerminator,
  behavior: ClientBehavior,
  timeoutMs = HANDSHAKE_MS,
): Promise<TlsPeer | string> {
  const { socket, connection, refusals } = await connectClient(server, timeoutMs);
  behavior(socket);
  await pollUntil(() => connection.isClosing || connection.identity.tls !== null);
  return connection.identity.tls ?? refusals.join().replace('TLS: ', '');
}

/**
 * Returns a client behavior that starts a TLS handshake with `options`. The client does not check
 * the server's host name, and ignores errors.
 */
const startTls =
  (options: ConnectionOptions): ClientBehavior =>
  (socket) =>
    connectTls({ socket, checkServerIdentity: () => undefined, ...options }).on(
      'error',
      () => undefined,
    );
const ca = readFileSync(join(certificates, 'ca-cert.pem'));
/** Returns a client behavior that trusts the test CA and presents the certificate in `certDir`. */
const withCertificate = (certDir: string, options: ConnectionOptions = {}): ClientBehavior => {
  const readPem = (kind: string): Buffer => readFileSync(join(certDir, `client-${kind}.pem`));
  return startTls({ ca, cert: readPem('cert'), key: readPem('key'), ...options });
};
/**
 * Returns a client behavior that offers the PSK `key` (in hex) and accepts any server certificate.
 */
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
const NO_SHARED_CIPHER = 'the client has no TLS version, cipher or key in common with this host';
const TOO_LARGE = "the client's certificate chain or TLS handshake is too large";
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
  ['a certificate from an unknown authority', certServer, withCertificate(mallory), UNTRUSTED_CA],
  ['no certificate', certServer, startTls({ ca }), 'the client did not present a certificate'],
  [
    'a PSK that it names but does not use',
    strictDualServer,
    withPsk('carol', WRONG_KEY, { ciphers: 'TLS_AES_256_GCM_SHA384' }),
    'the client did not present a certificate',
  ],
  [
    'no certificate in TLS 1.2',
    strictDualServer,
    startTls({ ca, maxVersion: 'TLSv1.2' }),
    'the client did not present a certificate',
  ],
  ['no trust in our certificate', certServer, startTls({ ca: [] }), HUNG_UP],
  ['a protocol other than TLS', certServer, (socket) => socket.write('GET /\r\n\r\n'), NO_TLS],
  ['an obsolete TLS version', certServer, startTls(TLS_1_1), NO_SHARED_CIPHER],
  [
    'a PSK suite without forward secrecy',
    dualServer,
    withPsk('carol', KEY, { ...TLS_1_2, ciphers: 'kPSK:kRSAPSK' }),
    NO_SHARED_CIPHER,
  ],
  [
    'a cipher that is not AEAD',
    dualServer,
    startTls({ ca, ciphers: 'ALL:!AESGCM:!CHACHA20:!AESCCM:!ARIAGCM', maxVersion: 'TLSv1.2' }),
    NO_SHARED_CIPHER,
  ],
  [
    'a cipher without forward secrecy',
    rsaServer,
    startTls({ ca, ciphers: 'kRSA+AESGCM', maxVersion: 'TLSv1.2' }),
    NO_SHARED_CIPHER,
  ],
  [
    'an RSA key of 1024 bits',
    certServer,
    withCertificate(weak, { ciphers: 'DEFAULT:@SECLEVEL=0' }),
    'the client uses a weak key or signature. RSA and DH need 2048 bits, and SHA-1 is not accepted',
  ],
  [
    'too many certificates',
    certServer,
    async (socket) => socket.write(await createSlowHandshake(17_000)),
    TOO_LARGE,
  ],
  [
    'an oversized ClientHello',
    certServer,
    (socket) => socket.write(encodeHandshakeMessage(1, Buffer.alloc(100_000))),
    TOO_LARGE,
  ],
  ['a wrong key in TLS 1.3', pskServer, withPsk('carol', WRONG_KEY, TLS_1_3), WRONG_PSK],
  ['a wrong key in TLS 1.2', pskServer, withPsk('carol', WRONG_KEY, TLS_1_2), WRONG_PSK],
  ['an unknown PSK identity in TLS 1.3', pskServer, withPsk('bob', KEY, TLS_1_3), NO_SHARED_CIPHER],
  ['an unknown PSK identity in TLS 1.2', pskServer, withPsk('bob', KEY, TLS_1_2), NO_SHARED_CIPHER],
])('refuses a client with %s', async (_, server, behavior, message) => {
  expect(await identifyClient(server, behavior)).toBe(message);
});

it.each<[string, TlsTerminator, ClientBehavior]>([
  ['before its first message', dualServer, (socket) => socket.end()],
  ['from a server without a certificate', pskServer, (socket) => socket.end('\x16')],
])('reports no TLS problem if a client disconnects %s', async (_, server, behavior) => {
  expect(await identifyClient(server, behavior)).toBe('');
});

it('refuses a client that stays silent until the handshake timeout', async () => {
  const message = 'the client did not finish the TLS handshake in time';
  expect(await identifyClient(certServer, () => undefined, 2000)).toBe(message);
});

it.each([
  ['TLSv1.3', dualServer, TLS_1_3],
  ['TLSv1.2', strictDualServer, TLS_1_2],
  ['TLSv1.3', strictDualServer, TLS_1_3],
  ['TLSv1.3', pskServer, { ciphers: 'TLS_CHACHA20_POLY1305_SHA256' }],
  ['TLSv1.2', pskServer, { ...TLS_1_2, ciphers: 'DHE-PSK-AES256-GCM-SHA384' }],
])('identifies a client by its PSK in %s', async (protocol, server, options) => {
  const carol = { protocol, subject: null, psk: 'carol' };
  expect(await identifyClient(server, withPsk('carol', KEY, options))).toEqual(carol);
});

it('treats the client as anonymous if the handshake did not use its PSK', async () => {
  // OpenSSL looks up the PSK, finds that its hash does not match the cipher, and falls back to the
  // certificate.
  const options = { ciphers: 'TLS_AES_256_GCM_SHA384' };
  const anonymous = { protocol: 'TLSv1.3', subject: null, psk: null };
  for (const key of [WRONG_KEY, KEY]) {
    expect(await identifyClient(dualServer, withPsk('carol', key, options))).toEqual(anonymous);
  }
});

it('does not parse the credentials for a connection', async () => {
  const alice = withCertificate(authority.issue('alice', 'client', '/CN=alice'));
  const { PEM_read_bio_X509_CRL } = openssl();
  Object.assign(openssl(), { PEM_read_bio_X509_CRL: undefined });
  const identity = await identifyClient(certServer, alice).finally(() =>
    Object.assign(openssl(), { PEM_read_bio_X509_CRL }),
  );
  expect(identity).toMatchObject({ subject: { CN: ['alice'] } });
});

it('resumes no session, although the connections share a context', async () => {
  let session: Buffer | undefined;
  for (let i = 0; i < 2; i += 1) {
    const { socket } = await connectClient(dualServer, HANDSHAKE_MS);
    const client = connectTls({ socket, ca, session, maxVersion: 'TLSv1.2' });
    await once(client, 'secureConnect');
    expect(client.isSessionReused()).toBe(false);
    session = client.getSession();
  }
});

it('refuses TLS if the program does not export OpenSSL', () => {
  expect(() => bindOpenSsl('libc.so.6')).toThrow(/^TLS is unavailable, .* Use a build of Node.js/);
});
