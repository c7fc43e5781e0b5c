// Tests what the other side of a TLS handshake can make a real daemon do.
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer, type Socket } from 'node:net';
import { connect, createServer as createTlsServer, type ConnectionOptions } from 'node:tls';

import { OPTION, SIZE } from '../../core/nbd/proto.ts';
import { parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { connectNbd } from '../../daemon/nbd/remote/connect.ts';
import { TestCa } from '../support/nbd/certificates.ts';
import { createSlowHandshake } from '../support/nbd/hostile-tls.ts';
import { requestTls } from '../support/nbd/tls-listener.ts';
import { formatPeersSection, getPeerAddress, joinPeers } from '../support/process/peers.ts';
import { startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();
const PEER_PORT = 10810;
const PEER_KEY = { identity: 'dmiod:peer', psk: Buffer.alloc(32, 0x5a) };
const PSK_TLS_1_2 = { ciphers: 'ECDHE-PSK-CHACHA20-POLY1305', maxVersion: 'TLSv1.2' } as const;
const PSK_TLS_1_3 = { ciphers: 'TLS_AES_128_GCM_SHA256', pskCallback: () => PEER_KEY };

/** Starts the host "a", which has a port for peers and a port for clients with certificates. */
async function startHost() {
  const ca = new TestCa(sandbox.path('pki'));
  const certificates = ca.issue('server', 'server', '/CN=localhost');
  const alice = ca.issue('alice', 'client', '/CN=alice');
  const read = (kind: string): Buffer => readFileSync(`${alice}/client-${kind}.pem`);
  writeFileSync(
    sandbox.path('dmiod.toml'),
    `[tls]\nmode = "required"\ncertificates = "${certificates}"\nverify-clients = true\n` +
      `[limits]\nhandshake-seconds = 600\n${formatPeersSection(sandbox.dir)}`,
  );
  const args = ['--config', 'dmiod.toml', '--host-name', 'a', '--listen', 'tcp:127.0.0.1:0'];
  const daemon = await startDaemon(sandbox.dir, ...args);
  const port = Number(/"address":"127\.0\.0\.1:(\d+)"/.exec(daemon.stderr)?.[1]);
  return {
    daemon,
    alice: { cert: read('cert'), key: read('key') },
    forClients: { kind: 'tcp', host: '127.0.0.1', port },
    forPeers: { kind: 'tcp', host: getPeerAddress('a'), port: PEER_PORT },
  } as const;
}

/** Returns the negotiated version, or the code of the error. */
function shakeHands(socket: Socket, options: ConnectionOptions): Promise<unknown> {
  const client = connect({ socket, rejectUnauthorized: false, ...options });
  return once(client, 'secureConnect')
    .then(
      () => client.getProtocol(),
      (error: unknown) => (error as { code: string }).code,
    )
    .finally(() => client.destroy());
}

function readCpuTicks(statFile: string): number {
  const fields = readFileSync(statFile, 'utf8').split(') ').at(-1)?.split(' ') ?? [];
  return Number(fields[11]) + Number(fields[12]);
}

it('keeps a flood of slow certificates out of the control thread, and behind other clients', async () => {
  const { daemon, alice, forClients, forPeers } = await startHost();
  const others = [
    [forPeers, PSK_TLS_1_3],
    [{ kind: 'unix', path: sandbox.path('nbd.sock') }, alice],
    [forClients, alice],
  ] as const;
  const connectOthers = () =>
    Promise.all(others.map(async ([to, options]) => shakeHands(await requestTls(to), options)));
  await connectOthers();
  const burst = await createSlowHandshake(16_000);
  const strangers: Socket[] = [];
  for (let i = 0; i < 200; i += 1) strangers.push(await requestTls(forClients));
  const files = [`/proc/${daemon.pid}/task/${daemon.pid}/stat`, `/proc/${daemon.pid}/stat`];
  const [controlBefore = 0, totalBefore = 0] = files.map(readCpuTicks);
  let refusals = 0;
  const refused = strangers.map(async (socket) => {
    socket.on('error', () => undefined).resume();
    socket.write(burst);
    await new Promise((resolve) => socket.on('end', resolve).on('close', resolve));
    refusals += 1;
  });
  await refused[0];
  expect(await connectOthers()).toEqual(['TLSv1.3', 'TLSv1.3', 'TLSv1.3']);
  expect(refusals).toBeLessThan(strangers.length);
  await refused[10];
  const [control = 0, total = 0] = files.map(readCpuTicks);
  for (const socket of strangers) socket.destroy();
  expect(control - controlBefore).toBeLessThan((total - totalBefore) / 2);
  // The shutdown does not wait for the remaining handshakes.
  expect(await daemon.stop()).toBe(0);
});

it('accepts only TLS 1.3 with the key on the port for peers', async () => {
  const { alice, forPeers } = await startHost();
  const tryPeer = async (options: ConnectionOptions) =>
    shakeHands(await requestTls(forPeers), options);
  expect(await tryPeer(PSK_TLS_1_3)).toBe('TLSv1.3');
  expect(await tryPeer({ ...PSK_TLS_1_3, ...PSK_TLS_1_2 })).toMatch(/ALERT_PROTOCOL_VERSION/);
  expect(await tryPeer(alice)).toMatch(/ALERT/);
});

it('does not offer TLS 1.2 to a peer', async () => {
  const tlsServer = createTlsServer({ ...PSK_TLS_1_2, pskCallback: () => PEER_KEY.psk }, (socket) =>
    socket.destroy(),
  );
  const ack = Buffer.alloc(SIZE.OPTION_REPLY);
  ack.write('0003e889045565a9', 'hex');
  ack.writeUInt32BE(OPTION.STARTTLS, 8);
  ack.writeUInt32BE(1, 12);
  const server = createServer((socket) => {
    socket.write('NBDMAGICIHAVEOPT\0\x03');
    const awaitStartTls = (): void => {
      if (socket.read(4 + SIZE.OPTION) === null) return;
      socket.off('readable', awaitStartTls).write(ack);
      tlsServer.emit('connection', socket);
    };
    socket.on('readable', awaitStartTls);
  }).listen(PEER_PORT, getPeerAddress('b'));
  await once(server, 'listening');
  joinPeers(sandbox.dir);
  const attempt = connectNbd(parseNbdUri('peer://b/disk') as NbdUri, 60_000).connected;
  await expect(attempt.finally(() => server.close())).rejects.toThrow('no TLS version');
});
