// Tests dmiod as the TLS client of a remote leg (an NBD export on another server), against
// in-process servers and nbdkit. Covers authentication and the one-line error for each kind of
// failure.
//
// It also covers the rule that a leg may be reopened only after the server has closed the previous
// connection. Until then, the server could still apply an old write on top of newer data.
import { appendFileSync, copyFileSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, connect as connectTo, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { parseNbdUri } from '../../../core/nbd/uri.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { AccessPolicy } from '../../../daemon/nbd/server/access.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { connectNbd } from '../../../daemon/nbd/remote/connect.ts';
import { openRemoteLeg } from '../../../daemon/nbd/remote/leg.ts';
import { loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { TestCa } from '../../support/nbd/certificates.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createNbdkit } from '../../support/process/nbd-servers.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const SIZE = 2 ** 20;
const dir = createTempDir();
const ca = new TestCa(join(dir, 'pki'));
const foreignCa = new TestCa(join(dir, 'other'));
const alice = ca.issue('alice', 'client', '/CN=alice');
const expiredClient = ca.issue('late', 'client', '/CN=late', { days: -1 });
const mallory = foreignCa.issue('mallory', 'client', '/CN=alice');
// Mallory trusts the test servers, but her own certificate comes from a CA that they do not trust.
copyFileSync(join(alice, 'ca-cert.pem'), join(mallory, 'ca-cert.pem'));
const noCertClient = ca.issue('nobody', 'client', '/CN=nobody');
for (const half of ['cert', 'key']) rmSync(join(noCertClient, `client-${half}.pem`));
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, `carol:${'a5'.repeat(16)}\n`, { mode: 0o600 });
/** Contains a wrong key for carol, and a key for bob, an identity that the servers do not know. */
const badPsk = join(dir, 'bad-psk');
writeFileSync(badPsk, `carol:${'ff'.repeat(16)}\nbob:${'a5'.repeat(16)}\n`, { mode: 0o600 });

const loop = createNodeLoop();
/** Issues a server certificate for localhost, and returns the directory that contains it. */
const issue = (name: string, overrides = {}): string =>
  ca.issue(name, 'server', '/CN=localhost', overrides);
/** The certificate directory of each test server. `plaintext` has none, and does not offer TLS. */
const certificates = {
  good: issue('good'),
  expired: issue('expired', { days: -1 }),
  'another host': issue('another host', { hosts: 'DNS:elsewhere.example' }),
  'long chain': issue('long chain'),
  plaintext: undefined,
} as const;
appendFileSync(
  join(certificates['long chain'], 'server-cert.pem'),
  readFileSync(join(ca.dir, 'ca-cert.pem'), 'utf8').repeat(100),
);
type ServerName = keyof typeof certificates;
const running: NbdServer[] = [];
const ports = new Map<string, number>();

beforeAll(async () => {
  for (const [name, dir] of Object.entries(certificates)) {
    const exports = new ExportTable();
    exports.add(new Export({ name: 'x', device: new MemoryDevice({ loop, sectors: SIZE / 512 }) }));
    const files = { certificates: dir, pskFile, verifyClients: true };
    const policy = new AccessPolicy(TLS_MODE.FORCED);
    const secure =
      dir === undefined
        ? { policy: new AccessPolicy(TLS_MODE.OFF, { allow: [{ kind: 'anyone' }] }) }
        : { tls: new TlsTerminator(loadTlsCredentials(files)), policy };
    const server = new NbdServer({ ...NO_STORES, exports, loop, ...secure });
    running.push(server);
    const bound = await server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 });
    ports.set(name, bound.kind === 'tcp' ? bound.port : 0);
  }
});
afterAll(() => Promise.all(running.map((server) => server.close())));

const hostPort = (name: ServerName): string => `127.0.0.1:${ports.get(name) ?? 0}`;

/**
 * Connects to the URI and disconnects again. Returns `served` if the handshake succeeds with the
 * expected export size, and otherwise an error message.
 */
async function tryConnect(address: string): Promise<string> {
  const uri = parseNbdUri(address);
  if (typeof uri === 'string') return uri;
  try {
    const { socket, serverInfo } = await connectNbd(uri, 30_000).connected;
    socket.destroy();
    return serverInfo.sizeBytes === SIZE ? 'served' : 'unexpected export size';
  } catch (error) {
    return (error as Error).message;
  }
}

/**
 * Returns a URI that uses the client certificates in `dir`. `overrides` is appended to the query.
 */
const certificateUri = (server: ServerName, dir: string, overrides = ''): string =>
  `nbds://${hostPort(server)}/x?tls-certificates=${dir}${overrides}`;
const pskUri = (user: string, file: string): string =>
  `nbds://${user}@${hostPort('good')}/x?tls-psk-file=${file}`;

describe('a remote leg over TLS', () => {
  it.each<[string, () => string]>([
    ['a certificate', () => certificateUri('good', alice)],
    [
      'a tls-hostname that the certificate lists',
      () => certificateUri('good', alice, '&tls-hostname=localhost'),
    ],
    ['a pre-shared key', () => pskUri('carol', pskFile)],
  ])('connects with %s', async (_, address) => {
    expect(await tryConnect(address())).toBe('served');
  });

  const UNTRUSTED_CA = "the server's certificate was issued by an untrusted authority";
  it.each<[string, () => string, string]>([
    [
      'a server certificate from another CA',
      () => certificateUri('good', foreignCa.dir),
      UNTRUSTED_CA,
    ],
    [
      'a private CA when only the system CAs are trusted',
      () => `nbds://${hostPort('good')}/x`,
      UNTRUSTED_CA,
    ],
    [
      'a certificate for another host',
      () => certificateUri('another host', alice),
      'not valid for 127.0.0.1',
    ],
    [
      'a tls-hostname that the certificate does not list',
      () => certificateUri('good', alice, '&tls-hostname=store'),
      'is not valid for store',
    ],
    [
      'a tls-hostname that OpenSSL would take as a pattern',
      () => certificateUri('another host', alice, '&tls-hostname=.example'),
      'is not a valid TLS host name',
    ],
    [
      'an expired server certificate',
      () => certificateUri('expired', alice),
      'certificate has expired',
    ],
    ['an oversized chain', () => certificateUri('long chain', alice), 'is too large'],
    [
      'a missing client certificate',
      () => certificateUri('good', noCertClient),
      'a client certificate',
    ],
    [
      'a client certificate from another CA',
      () => certificateUri('good', mallory),
      'not trust our certificate',
    ],
    [
      'an expired client certificate',
      () => certificateUri('good', expiredClient),
      'our certificate',
    ],
    ['a wrong key', () => pskUri('carol', badPsk), 'the server rejected our pre-shared key'],
    ['a key identity that the server does not know', () => pskUri('bob', badPsk), 'the server'],
    [
      'a server without TLS',
      () => certificateUri('plaintext', alice),
      'the server does not support TLS',
    ],
    [
      'a plaintext URI when the server requires TLS',
      () => `nbd://${hostPort('good')}/x`,
      'requires TLS. Use an nbds:// URI',
    ],
    [
      'a missing certificate directory',
      () => certificateUri('good', '/nowhere'),
      '/nowhere/ca-cert.pem: no such file',
    ],
    [
      'an identity that is not in the key file',
      () => pskUri('dave', pskFile),
      `${pskFile} contains no key for dave`,
    ],
  ])('reports a one-line error for %s', async (_, address, reason) => {
    const output = await tryConnect(address());
    expect(output).toContain(reason);
    expect(output).not.toMatch(/\n|served/);
  });

  it("refuses the next connection once the server's certificate is revoked", async () => {
    const crlClient = ca.issue('careful', 'client', '/CN=careful');
    expect(await tryConnect(certificateUri('good', crlClient))).toBe('served');
    const crl = ca.createCrl('openssl', [certificates.good]);
    copyFileSync(crl, join(crlClient, 'ca-crl.pem'));
    expect(await tryConnect(certificateUri('good', crlClient))).toBe(
      "the server's certificate is revoked",
    );
  });
});

describe('nbdkit, which disconnects without a TLS alert', () => {
  const server = createNbdkit(dir, 'keys', '--tls=require', `--tls-psk=${pskFile}`, 'memory', '1M');
  const nbdkitUri = (user: string, files: string): string =>
    `nbds+unix://${user}/?socket=${join(dir, 'keys.sock')}&${files}`;
  const HUNG_UP = 'the server closed the connection during the TLS handshake: it may';
  beforeAll(() => server.start());
  afterAll(() => server.kill());

  it.each([
    ['the right key', 'carol@', `tls-psk-file=${pskFile}`, 'served'],
    ['a wrong key', 'carol@', `tls-psk-file=${badPsk}`, `${HUNG_UP} not know our pre-shared key`],
    ['a certificate', '', `tls-certificates=${alice}`, `${HUNG_UP} accept only pre-shared keys`],
  ])('produces the expected result with %s', async (_, user, files, expected) => {
    expect(await tryConnect(nbdkitUri(user, files))).toBe(expected);
  });
});

it('reopens a TLS leg only after the server has closed the previous TCP connection', async () => {
  // This proxy never forwards the server's end of stream, and after `dropReplies` it discards the
  // server's data too. The client therefore closes its own side without learning whether the server
  // has closed, and must refuse to reopen the leg.
  const sockets: Socket[] = [];
  let dropReplies = (): void => undefined;
  const proxy = createServer({ allowHalfOpen: true }, (clientSide) => {
    const serverSide = connectTo({
      port: ports.get('good') ?? 0,
      host: '127.0.0.1',
      allowHalfOpen: true,
    });
    sockets.push(clientSide, serverSide);
    clientSide.pipe(serverSide);
    serverSide.pipe(clientSide, { end: false });
    dropReplies = () => serverSide.unpipe(clientSide).resume();
  });
  await new Promise<void>((done) => proxy.listen(0, '127.0.0.1', done));
  const { port } = proxy.address() as AddressInfo;
  const uri = `nbds://127.0.0.1:${port}/x?tls-certificates=${alice}&connections=1`;
  const options = { loop, clock: NODE_CLOCK, log: SILENT_LOG, readOnly: false };
  const leg = await openRemoteLeg(uri, options);
  dropReplies();
  await leg.close();
  const tryOpen = (): Promise<string> =>
    openRemoteLeg(uri, options).then(
      () => 'served',
      (error: unknown) => (error as Error).message,
    );
  expect(await tryOpen()).toContain('has not closed 1 earlier connection');
  for (const socket of sockets) socket.on('error', () => undefined).destroy();
  proxy.close();
  // Half a second after the old connection closes, it stops blocking a reopen. The reopen then
  // tries to connect, and is refused because the proxy is gone.
  await pollUntil(async () => (await tryOpen()).includes('connection refused'), { intervalMs: 50 });
});
