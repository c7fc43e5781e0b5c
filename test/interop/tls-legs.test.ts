// Remote legs behind TLS: what servers prove and what they do not, each refusal in one clear line; and
// that a server behind TLS is fenced by its own socket's end, not by that of our tunnel.
import { copyFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, connect as connectTo, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { SILENT_LOG } from '../../core/base/ports.ts';
import { Export } from '../../core/export/export.ts';
import { ExportTable } from '../../core/export/export-table.ts';
import { TLS_MODE } from '../../core/nbd/directory.ts';
import { parseNbdUri } from '../../core/nbd/uri.ts';
import { NODE_CLOCK } from '../../daemon/os/clock.ts';
import { AccessPolicy } from '../../daemon/net/access.ts';
import { NbdServer } from '../../daemon/net/server.ts';
import { createNodeLoop } from '../../daemon/os/node-loop.ts';
import { connect } from '../../daemon/remote/connect.ts';
import { openRemoteLeg } from '../../daemon/remote/leg.ts';
import { loadCredentials } from '../../daemon/tls/credentials.ts';
import { TlsTerminator } from '../../daemon/tls/terminator.ts';
import { TestAuthority } from '../support/nbd/certificates.ts';
import { MemoryDevice } from '../support/fakes/memory-device.ts';
import { nbdkit } from '../support/process/nbd-servers.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';

const SIZE = 2 ** 20;
const dir = tempDirectory();
const authority = new TestAuthority(join(dir, 'pki'));
const stranger = new TestAuthority(join(dir, 'other'));
const alice = authority.issue('alice', 'client', '/CN=alice');
const late = authority.issue('late', 'client', '/CN=late', { days: -1 });
const mallory = stranger.issue('mallory', 'client', '/CN=alice');
// Mallory believes our servers; they must not believe Mallory.
copyFileSync(join(alice, 'ca-cert.pem'), join(mallory, 'ca-cert.pem'));
const nobody = authority.issue('nobody', 'client', '/CN=nobody');
for (const half of ['cert', 'key']) rmSync(join(nobody, `client-${half}.pem`));
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, `carol:${'a5'.repeat(16)}\n`);
const badPsk = join(dir, 'bad-psk');
writeFileSync(badPsk, `carol:${'ff'.repeat(16)}\nbob:${'a5'.repeat(16)}\n`);

const loop = createNodeLoop();
const issue = (name: string, more = {}): string =>
  authority.issue(name, 'server', '/CN=localhost', more);
const certificates = {
  good: issue('good'),
  expired: issue('expired', { days: -1 }),
  'another host': issue('another host', { hosts: 'DNS:elsewhere.example' }),
  'in the clear': undefined,
} as const;
type ServerName = keyof typeof certificates;
const running: NbdServer[] = [];
const ports = new Map<string, number>();

beforeAll(async () => {
  for (const [name, folder] of Object.entries(certificates)) {
    const exports = new ExportTable();
    exports.add(new Export({ name: 'x', device: new MemoryDevice({ loop, sectors: SIZE / 512 }) }));
    const files = { certificates: folder, pskFile, verifyClients: true };
    const policy = new AccessPolicy(TLS_MODE.FORCED);
    const secure =
      folder === undefined ? {} : { tls: new TlsTerminator(loadCredentials(files)), policy };
    const server = new NbdServer({ exports, loop, ...secure });
    running.push(server);
    const where = await server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 });
    ports.set(name, where.kind === 'tcp' ? where.port : 0);
  }
});
afterAll(() => Promise.all(running.map((server) => server.close())));

const at = (name: ServerName): string => `127.0.0.1:${ports.get(name) ?? 0}`;

/** `served`, or why not. */
async function trial(address: string): Promise<string> {
  const uri = parseNbdUri(address);
  if (typeof uri === 'string') return uri;
  try {
    const { socket, facts } = await connect(uri, 30_000).connected;
    socket.destroy();
    return facts.sizeBytes === SIZE ? 'served' : 'another size';
  } catch (error) {
    return (error as Error).message;
  }
}

const withFiles = (server: ServerName, folder: string, more = ''): string =>
  `nbds://${at(server)}/x?tls-certificates=${folder}${more}`;
const withKey = (user: string, file: string): string =>
  `nbds://${user}@${at('good')}/x?tls-psk-file=${file}`;

describe('a leg behind TLS', () => {
  it.each<[string, () => string]>([
    ['a certificate', () => withFiles('good', alice)],
    ['a name that the certificate has', () => withFiles('good', alice, '&tls-hostname=localhost')],
    ['a pre-shared key', () => withKey('carol', pskFile)],
  ])('is served with %s', async (_, address) => {
    expect(await trial(address())).toBe('served');
  });

  const UNBELIEVED = "the server's certificate was issued by an untrusted authority";
  it.each<[string, () => string, string]>([
    ['a strange authority', () => withFiles('good', stranger.folder), UNBELIEVED],
    ['none of ours, but those of the web', () => `nbds://${at('good')}/x`, UNBELIEVED],
    [
      'a certificate for another host',
      () => withFiles('another host', alice),
      'not valid for 127.0.0.1',
    ],
    [
      'another name',
      () => withFiles('good', alice, '&tls-hostname=store'),
      'is not valid for store',
    ],
    ['an expired certificate', () => withFiles('expired', alice), 'certificate has expired'],
    [
      'no certificate of ours',
      () => withFiles('good', nobody),
      'it may require a client certificate',
    ],
    ["a stranger's certificate", () => withFiles('good', mallory), 'not trust our certificate'],
    ['our expired certificate', () => withFiles('good', late), 'our certificate'],
    ['a wrong key', () => withKey('carol', badPsk), 'the server rejected our pre-shared key'],
    ['a key the server has not', () => withKey('bob', badPsk), 'the server'],
    [
      'a server without TLS',
      () => withFiles('in the clear', alice),
      'the server does not support TLS',
    ],
    [
      'no TLS where it is wanted',
      () => `nbd://${at('good')}/x`,
      'requires TLS. Use an nbds:// URI',
    ],
    ['no such folder', () => withFiles('good', '/nowhere'), '/nowhere/ca-cert.pem: no such file'],
    ['no such key', () => withKey('dave', pskFile), `${pskFile} contains no key for dave`],
  ])('is refused with %s, in one line', async (_, address, why) => {
    const said = await trial(address());
    expect(said).toContain(why);
    expect(said).not.toMatch(/\n|served/);
  });

  it('is refused from its next connection on when its certificate is revoked', async () => {
    const careful = authority.issue('careful', 'client', '/CN=careful');
    expect(await trial(withFiles('good', careful))).toBe('served');
    const list = authority.revocations('openssl', [certificates.good]);
    copyFileSync(list, join(careful, 'ca-crl.pem'));
    expect(await trial(withFiles('good', careful))).toBe("the server's certificate is revoked");
  });
});

describe('nbdkit, which hangs up without an alert', () => {
  const server = nbdkit(dir, 'keys', '--tls=require', `--tls-psk=${pskFile}`, 'memory', '1M');
  const there = (user: string, files: string): string =>
    `nbds+unix://${user}/?socket=${join(dir, 'keys.sock')}&${files}`;
  const HUNG_UP = 'the server closed the connection during the TLS handshake: it may';
  beforeAll(() => server.start());
  afterAll(() => server.kill());

  it.each([
    ['the right key', 'carol@', `tls-psk-file=${pskFile}`, 'served'],
    ['a wrong key', 'carol@', `tls-psk-file=${badPsk}`, `${HUNG_UP} not know our pre-shared key`],
    ['a certificate', '', `tls-certificates=${alice}`, `${HUNG_UP} accept only pre-shared keys`],
  ])('answers %s', async (_, user, files, expected) => {
    expect(await trial(there(user, files))).toBe(expected);
  });
});

it('a server behind TLS is fenced when its own socket has ended, not before', async () => {
  // A wire that, when it is cut, brings nothing of the server any more.
  const ends: Socket[] = [];
  let cut = (): void => undefined;
  const wire = createServer({ allowHalfOpen: true }, (near) => {
    const there = connectTo({
      port: ports.get('good') ?? 0,
      host: '127.0.0.1',
      allowHalfOpen: true,
    });
    ends.push(near, there);
    near.pipe(there);
    there.pipe(near, { end: false });
    cut = () => there.unpipe(near).resume();
  });
  await new Promise<void>((done) => wire.listen(0, '127.0.0.1', done));
  const { port } = wire.address() as AddressInfo;
  const uri = `nbds://127.0.0.1:${port}/x?tls-certificates=${alice}&connections=1`;
  const options = { loop, clock: NODE_CLOCK, log: SILENT_LOG, readOnly: false };
  const leg = await openRemoteLeg(uri, options);
  cut();
  await leg.close();
  const refusal = (): Promise<string> =>
    openRemoteLeg(uri, options).then(
      () => 'served',
      (error: unknown) => (error as Error).message,
    );
  expect(await refusal()).toContain('has not closed 1 earlier connection');
  for (const socket of ends) socket.on('error', () => undefined).destroy();
  wire.close();
  // Half a second after its end; the test's own limit ends this.
  while (!(await refusal()).includes('connection refused')) await sleep(50);
});
