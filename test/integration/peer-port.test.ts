// Tests that peers can always connect, whatever clients and strangers do, and while their key is replaced.
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { connect, createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { SIZE } from '../../core/nbd/proto.ts';
import { parseNbdUri, type NbdUri } from '../../core/nbd/uri.ts';
import { connectNbd } from '../../daemon/nbd/remote/connect.ts';
import { requirePeers, setPeers } from '../../daemon/nbd/remote/peers.ts';
import { selectPresentedKey, type PeerKeys } from '../../daemon/nbd/tls/peer-keys.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import { WriteOracle } from '../support/nbd/tagged-writer.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost, waitForProgress, waitForServer } from '../support/process/move-hosts.ts';
import { getPeerAddress, joinPeers } from '../support/process/peers.ts';
import { pollUntil } from '../support/util/poll.ts';

const [OLD_KEY, NEW_KEY] = ['5a'.repeat(32), '17'.repeat(32)];
const [PEER_PORT, RELAY_PORT] = [10810, 10811];
const fixture = useMoveFixture();
const cleanups: (() => void)[] = [];
afterEach(() => {
  for (const cleanUp of cleanups.splice(0)) cleanUp();
});

function editConfig({ dir }: MoveHost, edit: (text: string) => string): void {
  const file = join(dir, 'dmiod.toml');
  writeFileSync(file, edit(readFileSync(file, 'utf8')));
}

/** Starts the host "a" with further sections in its config file, and makes this process its peer. */
async function startHost(sections: string, maxFds = 1024): Promise<MoveHost> {
  const wrapper = ['prlimit', `--nofile=${maxFds}`];
  const host = new MoveHost(join(fixture.dir, 'a'), { ...HOST_OPTIONS, wrapper });
  editConfig(host, (text) => text + sections);
  joinPeers(fixture.dir);
  return host.start();
}

async function reloadKeys(host: MoveHost, keys: readonly string[]): Promise<void> {
  const countReloads = () => host.daemon?.stderr.split('config file reloaded').length;
  const before = countReloads();
  writeFileSync(join(fixture.dir, 'peers.key'), `${keys.join('\n')}\n`);
  host.daemon?.signal('SIGHUP');
  await pollUntil(() => countReloads() !== before);
}

function presentKeys(...keys: PeerKeys): void {
  setPeers({ ...requirePeers(), keys }, '');
}

/** Opens an export over a connection of its own, and returns the socket. */
async function open(uri: string): Promise<Socket> {
  const { socket } = await connectNbd(parseNbdUri(uri) as NbdUri, 60_000).connected;
  cleanups.push(() => socket.destroy());
  return socket.socket;
}

/** Connects to the port for peers, and sends nothing. */
async function connectStranger(localAddress: string): Promise<RawClient> {
  const client = new RawClient(
    connect({ host: getPeerAddress('a'), port: PEER_PORT, localAddress }),
  );
  cleanups.push(() => client.socket.destroy());
  await client.read(SIZE.GREETING);
  return client;
}

/** Relays `RELAY_PORT` of each host to its port for peers, and returns a function that cuts all connections. */
async function startRelays(names: readonly string[]): Promise<() => void> {
  const sockets: Socket[] = [];
  for (const host of names.map(getPeerAddress)) {
    const server = createServer({ noDelay: true }, (inbound) => {
      const outbound = connect({ host, port: PEER_PORT, noDelay: true });
      sockets.push(inbound, outbound);
      inbound.on('error', () => outbound.destroy()).pipe(outbound);
      outbound.on('error', () => inbound.destroy()).pipe(inbound);
    });
    cleanups.push(() => server.close());
    await once(server.listen(RELAY_PORT, host), 'listening');
  }
  const cut = (): void => {
    for (const socket of sockets.splice(0)) socket.destroy();
  };
  cleanups.push(cut);
  return cut;
}

it.each([
  ['the connection limit', '[limits]\nconnections = 2\n', 1024],
  ['the limit per client', '[limits]\nconnections-per-client = 2\n', 1024],
  ['the limit of file descriptors', '', 256],
])('admits peers while clients have reached %s', async (_, sections, maxFds) => {
  const a = await startHost(sections, maxFds);
  const fill = async (): Promise<void> => {
    for (;;) await open(`nbd+unix:///disk?socket=${a.socket}`);
  };
  await expect(fill()).rejects.toThrow('limit of');
  for (let i = 0; i < 4; i += 1) await open(a.leg);
  // The daemon is its own peer, through a Unix socket of the same user as the clients.
  await open(`nbd+unix:///disk?socket=${a.control}.peer`);
});

it('does not count peers and strangers on their port as clients', async () => {
  const a = await startHost('[limits]\nconnections = 1\n');
  await open(a.leg);
  const stranger = await connectStranger('127.0.0.2');
  await open(`nbd+unix:///disk?socket=${a.socket}`);
  expect(stranger.socket.readyState).toBe('open');
});

it("evicts strangers, and not the handshakes from a peer's address", async () => {
  const a = await startHost('[limits]\nhandshake-seconds = 3600\n', 256);
  const peer = await open(a.leg);
  const slowPeer = await connectStranger(peer.localAddress ?? '');
  const first = await connectStranger('127.0.0.2');
  for (let i = 0; i < 300; i += 1) await connectStranger(`127.0.0.${2 + (i % 200)}`);
  await first.closed;
  await open(a.leg);
  expect([peer.readyState, slowPeer.socket.readyState]).toEqual(['open', 'open']);
});

it('keeps the credentials of peers and clients apart, even if one of them is broken', async () => {
  const clientKeys = join(fixture.dir, 'keys');
  writeFileSync(clientKeys, `guest:${'33'.repeat(32)}\n`, { mode: 0o600 });
  const a = await startHost(`[tls]\nmode = "selective"\npsk-file = "${clientKeys}"\n`);
  const uri = parseNbdUri(
    `nbds://guest@${getPeerAddress('a')}:10810/disk?tls-psk-file=${clientKeys}`,
  );
  await expect(connectNbd(uri as NbdUri, 60_000).connected).rejects.toThrow('pre-shared key');
  await reloadKeys(a, ['broken']);
  await open(a.leg);
  writeFileSync(clientKeys, 'broken');
  await reloadKeys(a, [NEW_KEY]);
  presentKeys(NEW_KEY);
  await open(a.leg);
});

it('presents a single key under the identity of the first key', () => {
  expect(selectPresentedKey([OLD_KEY])).toEqual(['dmiod:peer', OLD_KEY]);
});

it('replaces the key under load and broken connections, and then shuts out the old key', async () => {
  const cut = await startRelays(['a', 'b']);
  const create = (name: string, other: string): Promise<MoveHost> => {
    const host = new MoveHost(join(fixture.dir, name), HOST_OPTIONS);
    editConfig(host, (text) =>
      text.replace(getPeerAddress(other), `$&:${RELAY_PORT}`).replace('delay = 1', 'delay = 0.1'),
    );
    return host.start();
  };
  const [a, b] = await Promise.all([create('a', 'b'), create('b', 'a')]);
  await a.createVolume('data', 16);
  await waitForServer([a, b]);
  // The requests of this client cross the network in both directions.
  const oracle = new WriteOracle(2 ** 20);
  const writer = await b.startWriter(oracle);
  for (const keys of [[OLD_KEY, NEW_KEY], [NEW_KEY, OLD_KEY], [NEW_KEY]]) {
    await reloadKeys(a, keys);
    // The leg and the forwarder must reconnect while the hosts have different files.
    cut();
    await waitForProgress(writer);
    await waitForServer([a, b]);
    await reloadKeys(b, keys);
    await waitForProgress(writer);
    expect((await a.status()).state).toBe('in-sync');
  }
  await writer.stop();
  expect(oracle.findViolations(await a.read())).toEqual([]);
  joinPeers(fixture.dir);
  await open('peer://a/disk');
  for (const keys of [[OLD_KEY], [OLD_KEY, NEW_KEY]] as const) {
    presentKeys(...(keys as PeerKeys));
    for (const { leg } of [a, b]) await expect(open(leg)).rejects.toThrow('pre-shared key');
  }
});
