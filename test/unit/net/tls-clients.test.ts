// Who a client behind TLS is taken for, or why he is not served: at once, and in words that are true.
import { copyFileSync, readFileSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';
import { connect as connectTls, type ConnectionOptions } from 'node:tls';

import { loadCredentials } from '../../../daemon/tls/credentials.ts';
import type { TlsPeer } from '../../../daemon/tls/messages.ts';
import { TlsTerminator } from '../../../daemon/tls/terminator.ts';
import { TestAuthority } from '../../support/nbd/certificates.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';
import { openTlsDoor } from '../../support/nbd/tls-listener.ts';

const dir = tempDirectory();
const authority = new TestAuthority(join(dir, 'pki'));
const stranger = new TestAuthority(join(dir, 'other'));
const certificates = authority.issue('server', 'server', '/CN=localhost');
const gone = authority.issue('gone', 'client', '/CN=gone');
const late = authority.issue('late', 'client', '/CN=late', { days: -1 });
const mallory = stranger.issue('mallory', 'client', '/CN=mallory');
copyFileSync(authority.revocations('openssl', [gone]), join(certificates, 'ca-crl.pem'));
const KEY = 'ab'.repeat(16);
const WRONG_KEY = '07'.repeat(16);
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, `carol:${KEY}\n`);

const certified = terminator({ certificates, pskFile: undefined, verifyClients: true });
const keyed = terminator({ certificates: undefined, pskFile, verifyClients: false });
const both = terminator({ certificates, pskFile, verifyClients: false });
const enter = openTlsDoor([certified, keyed, both]);
/** Who waits for it has not been noticed when he left. */
const HANDSHAKE_MS = 60_000;

function terminator(files: Parameters<typeof loadCredentials>[0]): TlsTerminator {
  return new TlsTerminator(loadCredentials(files));
}

/** What a client does with his socket. */
type Behave = (socket: Socket) => unknown;

/** Who the server says is there, or why it has refused him. */
async function whoIs(
  server: TlsTerminator,
  behave: Behave,
  timeoutMs = HANDSHAKE_MS,
): Promise<TlsPeer | string> {
  const { socket, attempt } = await enter(server, timeoutMs);
  behave(socket);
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

const speak =
  (options: ConnectionOptions): Behave =>
  (socket) =>
    connectTls({ socket, checkServerIdentity: () => undefined, ...options }).on(
      'error',
      () => undefined,
    );
const ca = readFileSync(join(certificates, 'ca-cert.pem'));
const withFiles = (folder: string): Behave => {
  const pem = (half: string): Buffer => readFileSync(join(folder, `client-${half}.pem`));
  return speak({ ca, cert: pem('cert'), key: pem('key') });
};
const withKey = (identity: string, key: string, options: ConnectionOptions): Behave => {
  const psk = Buffer.from(key, 'hex');
  return speak({ rejectUnauthorized: false, pskCallback: () => ({ identity, psk }), ...options });
};

const TLS_1_3 = { ciphers: 'TLS_AES_128_GCM_SHA256' };
const TLS_1_2 = { ciphers: 'ECDHE-PSK-CHACHA20-POLY1305', maxVersion: 'TLSv1.2' } as const;
const TLS_1_1 = {
  ciphers: 'DEFAULT:@SECLEVEL=0',
  minVersion: 'TLSv1',
  maxVersion: 'TLSv1.1',
} as const;
const UNBELIEVED = "the client's certificate was issued by an untrusted authority";
const NO_TLS = 'the client sent data that is not TLS';
const WRONG = "the client's pre-shared key does not match";
const NOTHING_IN_COMMON = 'the client has no version, cipher or key in common with us';
const HUNG_UP =
  'the client closed the connection during the TLS handshake: it may not trust our certificate';

it.each<[string, TlsTerminator, Behave, string]>([
  ['an expired certificate', certified, withFiles(late), "the client's certificate has expired"],
  ['a revoked certificate', certified, withFiles(gone), "the client's certificate is revoked"],
  ["a stranger's certificate", certified, withFiles(mallory), UNBELIEVED],
  ['no certificate', certified, speak({ ca }), 'the client did not present a certificate'],
  ['doubts about ours', certified, speak({ ca: [] }), HUNG_UP],
  ['nothing to say', certified, (socket) => socket.end(), HUNG_UP],
  ['another language', certified, (socket) => socket.write('GET /\r\n\r\n'), NO_TLS],
  ['TLS of old', certified, speak(TLS_1_1), NOTHING_IN_COMMON],
  ['a wrong key in TLS 1.3', keyed, withKey('carol', WRONG_KEY, TLS_1_3), WRONG],
  ['a wrong key in TLS 1.2', keyed, withKey('carol', WRONG_KEY, TLS_1_2), WRONG],
  ["nobody's key in TLS 1.3", keyed, withKey('bob', KEY, TLS_1_3), NOTHING_IN_COMMON],
  ["nobody's key in TLS 1.2", keyed, withKey('bob', KEY, TLS_1_2), NOTHING_IN_COMMON],
])('a client with %s is refused', async (_, server, behave, why) => {
  expect(await whoIs(server, behave)).toBe(why);
});

it('a client who says nothing for too long is refused', async () => {
  const why = 'the client did not finish the TLS handshake in time';
  expect(await whoIs(certified, () => undefined, 100)).toBe(why);
});

it.each([
  ['TLSv1.3', both, TLS_1_3],
  ['TLSv1.3', keyed, { ciphers: 'TLS_CHACHA20_POLY1305_SHA256' }],
  ['TLSv1.2', keyed, { ...TLS_1_2, ciphers: 'DHE-PSK-AES256-GCM-SHA384' }],
])('a client is known by his key in %s', async (protocol, server, options) => {
  const carol = { protocol, subject: null, psk: 'carol' };
  expect(await whoIs(server, withKey('carol', KEY, options))).toEqual(carol);
});

it('a client is nobody where the cipher goes without the key that was named', async () => {
  // OpenSSL asks for the key, finds that its hash is another one, and goes on with the certificate.
  const options = { ciphers: 'TLS_AES_256_GCM_SHA384' };
  const nobody = { protocol: 'TLSv1.3', subject: null, psk: null };
  for (const key of [WRONG_KEY, KEY]) {
    expect(await whoIs(both, withKey('carol', key, options))).toEqual(nobody);
  }
});
