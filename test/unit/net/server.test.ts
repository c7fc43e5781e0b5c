// Tests NbdServer on real sockets: listeners, limits, timeouts, clients that do not read, and
// shutdown. conformance.test.ts covers the protocol itself. The arena is the 64 MiB of payload
// memory that all connections share, and spare slots are small buffers for use when the arena is
// full.
//
// Byte counts in the tests: the greeting has 18 bytes, an option reply header 20, the replies to a
// successful GO 52, and a simple reply header 16. Option 3 is LIST, and option 7 is GO.
import { once } from 'node:events';
import { readFileSync, statSync, writeFileSync } from 'node:fs';
import { createServer, Socket } from 'node:net';
import { join } from 'node:path';

import type { LogFields } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { COMMAND, NBD_ERROR, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { AccessPolicy, parseAccessRule } from '../../../daemon/nbd/server/access.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { DEFAULT_SERVER_LIMITS } from '../../../daemon/nbd/server/limits.ts';
import { NbdServer, type NbdServerOptions } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { OTHER_UID } from '../../support/capabilities.ts';
import { socketPair } from '../../support/uring/socket-pair.ts';
import { collectGarbage } from '../../support/util/allocations.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import {
  encodeClientFlags,
  encodeInfoData,
  encodeOption,
  encodeRequest,
} from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const { READ, WRITE, FLUSH, DISC } = COMMAND;
const LOOPBACK: ListenAddress = { kind: 'tcp', host: '127.0.0.1', port: 0 };

/** A value for timeouts that are not under test, which even a busy machine does not reach. */
const NEVER_MS = 200_000;

const dir = createTempDir();
const servers: NbdServer[] = [];
let socketCount = 0;

afterEach(async () => {
  await Promise.all(servers.splice(0).map((server) => server.close(200)));
});

/** Returns a new, unused Unix socket address on each call. */
function unixAddress(): ListenAddress & { kind: 'unix' } {
  socketCount += 1;
  return { kind: 'unix', path: join(dir, `${socketCount}.sock`) };
}

interface TestServer {
  readonly server: NbdServer;
  readonly table: ExportTable;
  readonly device: MemoryDevice;
  readonly target: Export;
}

/**
 * Creates a server that exports a 64 MiB memory device as `disk`. The server is not listening yet,
 * and is closed after the test.
 */
function serve(options: Partial<NbdServerOptions> = {}): TestServer {
  const loop = createNodeLoop();
  const table = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: 2 ** 17 });
  const target = new Export({ name: 'disk', device });
  table.add(target);
  const limits = { handshakeTimeoutMs: NEVER_MS, ...options.limits };
  const policy = new AccessPolicy(TLS_MODE.OFF, { allow: [{ kind: 'anyone' }] });
  const server = new NbdServer({ ...NO_STORES, exports: table, loop, policy, ...options, limits });
  servers.push(server);
  return { server, table, device, target };
}

/**
 * Connects while the server is at its connection limit, and returns the reply code and text of the
 * refusal. The server gives such a client one second to send its option, so the function retries if
 * the connection closes before the reply, as can happen on a busy machine.
 */
async function readRefusal(
  address: ListenAddress,
): Promise<readonly [reply: number, text: string]> {
  const client = await RawClient.connect(address);
  client.send(
    Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('disk'))]),
  );
  const answer = await client.read(18 + 20).catch(() => null);
  if (answer === null) return readRefusal(address);
  const text = await client.read(answer.readUInt32BE(18 + 16));
  client.send(encodeOption(OPTION.ABORT));
  await client.closed;
  return [answer.readUInt32BE(18 + 12), text.toString()];
}

describe('a listener', () => {
  it('enables TCP keepalive with an idle time of one minute', async () => {
    const tcp = await serve().server.listen(LOOPBACK);
    await RawClient.open(tcp, '');
    const port = tcp.kind === 'tcp' ? tcp.port.toString(16).toUpperCase().padStart(4, '0') : '';
    // Fields: local address, remote address, state (01 is established), queues, timer (02 is
    // keepalive), and expiry in 1/100 s.
    const line = new RegExp(`: 0100007F:${port} \\S+ 01 \\S+ 02:(\\S+)`);
    const findExpiry = () => line.exec(readFileSync('/proc/net/tcp', 'utf8'))?.[1];
    // Until the client has acknowledged the last reply, the table shows the retransmission timer instead.
    let when: string | undefined;
    await pollUntil(() => (when = findExpiry()) !== undefined);
    expect(parseInt(when ?? '', 16)).toBeLessThanOrEqual(6000);
  });

  it('replaces the stale socket of a dead server, and removes its own socket on close', async () => {
    const address = unixAddress();
    const dead = createServer().listen(address.path);
    await once(dead, 'listening');
    // Renaming the socket before closing it leaves a file without a listener, as a killed process
    // does.
    const { server } = serve();
    await expect(server.listen(address)).rejects.toThrow(
      'another process is already listening on it',
    );
    const { rename } = await import('node:fs/promises');
    await rename(address.path, `${address.path}.stale`);
    dead.close();
    await server.listen({ kind: 'unix', path: `${address.path}.stale` });
    await server.close();
    expect(statSync(`${address.path}.stale`, { throwIfNoEntry: false })).toBeUndefined();
  });

  it('explains in one line why it cannot listen', async () => {
    const { server } = serve();
    const taken = await server.listen(LOOPBACK);
    const file = join(dir, 'file');
    writeFileSync(file, 'precious');
    const cases: readonly [ListenAddress, string][] = [
      [taken, 'address already in use'],
      [{ kind: 'unix', path: file }, 'the path exists and is not a socket'],
      [{ kind: 'unix', path: join(dir, 'x'.repeat(120)) }, '(maximum 107)'],
      [{ kind: 'tcp', host: '192.0.2.1', port: 0 }, 'no such address'],
    ];
    for (const [address, message] of cases) {
      const error: unknown = await server.listen(address).catch((caught: unknown) => caught);
      expect(error).toMatchObject({ name: 'ControlError' });
      expect(String(error)).toContain(message);
      expect(String(error)).not.toContain('\n');
    }
  });
});

describe('a client', () => {
  it('is dropped by the handshake timeout if it is silent, but not once it is in transmission', async () => {
    const { server, target } = serve({ limits: { handshakeTimeoutMs: 100 } });
    const address = await server.listen(unixAddress());
    // Queue the whole handshake before the timer starts, so that the handshake finishes in time
    // even on a busy machine.
    const [clientFd, serverFd] = socketPair();
    const client = new Socket({ fd: clientFd, allowHalfOpen: true });
    const accepted = new Socket({ fd: serverFd, allowHalfOpen: true });
    accepted.unshift(
      Buffer.concat([encodeClientFlags(3), encodeOption(7, encodeInfoData('disk'))]),
    );
    const served = server.serve(accepted, 'early');
    await pollUntil(() => target.connections === 1);
    // This client connects later, so when it times out, the first client's timeout has passed too.
    const silent = await RawClient.connect(address);
    await silent.closed;
    client.end(encodeRequest({ type: READ, length: 1 }));
    const chunks: Buffer[] = [];
    for await (const chunk of client) chunks.push(chunk as Buffer);
    expect(Buffer.concat(chunks).length).toBe(18 + 52 + 17);
    await served;
  });

  it('over the limit is refused, and is accepted after another client disconnects', async () => {
    const { server } = serve({ limits: { maxConnections: 2 } });
    const address = await server.listen(unixAddress());
    const [first] = [await RawClient.open(address, ''), await RawClient.open(address, '')];
    const text =
      "cannot accept the connection: limit of 2 connections reached. To allow more, raise connections in [limits] of the server's dmiod.toml";
    expect(await readRefusal(address)).toEqual([REPLY.ERR_POLICY, text]);
    first.send(encodeRequest({ type: DISC }));
    await first.closed;
    await RawClient.open(address, '');
  });

  it('over the limit is held only briefly and in limited numbers, with rate-limited logging', async () => {
    const lines: string[] = [];
    const write = (_: LogFields, message: string): void => void lines.push(message);
    const log = { info: write, warn: write, error: write };
    const { server } = serve({ limits: { maxConnections: 1 }, log });
    const address = await server.listen(unixAddress());
    await RawClient.open(address, '');
    const clients = await Promise.all(Array.from({ length: 40 }, () => RawClient.connect(address)));
    const { rejectedClients } = server as unknown as {
      rejectedClients: { clients: ReadonlySet<unknown> };
    };
    expect(rejectedClients.clients.size).toBeLessThanOrEqual(16);
    await Promise.all(clients.map(({ closed }) => closed));
    expect(rejectedClients.clients.size).toBe(0);
    const refusals = lines.filter((line) => line === 'connection rejected');
    expect(refusals).toHaveLength(5);
  });

  it('on an internal listener does not count toward the connection limits', async () => {
    const { server } = serve({ limits: { maxConnections: 1, maxConnectionsPerClient: 1 } });
    const address = await server.listen(unixAddress());
    const internal = unixAddress();
    const listener = await server.listenInternal(internal.path, '/dev/nbd0', () => undefined);
    const before = await RawClient.open(internal, '');
    const guest = await RawClient.open(address, '');
    const after = [await RawClient.open(internal, ''), await RawClient.open(internal, '')];
    expect(server.countConnectionsFrom('/dev/nbd0')).toBe(3);
    await (
      await RawClient.connect(address)
    ).closed;
    for (const item of [before, guest, ...after]) {
      item.send(encodeRequest({ type: READ, length: 512 }));
      expect((await item.readReply()).error).toBe(0);
    }
    listener.close();
  });

  it('that half-closes still receives its replies', async () => {
    const { server, device } = serve();
    const client = await RawClient.open(await server.listen(unixAddress()), '');
    device.stall();
    client.send(encodeRequest({ type: READ, cookie: 1, length: 512 }));
    client.socket.end();
    await pollUntil(() => device.stalledCount === 1);
    device.release();
    expect((await client.readReply()).cookieLow).toBe(1);
    await client.read(512);
    await client.closed;
  });

  it('is subject to the current access policy, not the one at the time it connected', async () => {
    const { server } = serve();
    const client = await RawClient.connect(await server.listen(unixAddress()));
    await client.read(18);
    client.send(encodeClientFlags(3));
    // The reply to this option proves that the server has applied the old policy to the client.
    client.send(encodeOption(OPTION.LIST));
    await client.read(20 + 4 + 'disk'.length + 20);
    const rule = parseAccessRule(`uid:${OTHER_UID}`);
    server.setPolicy(new AccessPolicy(TLS_MODE.OFF, { allow: rule && [rule] }));
    client.send(encodeOption(OPTION.GO, encodeInfoData('disk')));
    expect((await client.read(20)).readUInt32BE(12)).toBe(REPLY.ERR_POLICY);
  });

  it('with a deep queue does not delay a client with a single request', async () => {
    const { server, device } = serve();
    const address = await server.listen(unixAddress());
    const [greedy, modest] = [await RawClient.open(address, ''), await RawClient.open(address, '')];
    const read = (cookie: number): Uint8Array => encodeRequest({ type: READ, cookie, length: 512 });
    device.stall();
    for (let i = 0; i < 200; i += 1) greedy.send(read(i));
    await pollUntil(() => device.stalledCount >= 32);
    modest.send(read(7));
    await pollUntil(() => device.stalledCount > 32);
    // The greedy client's other requests wait in its connection.
    expect(device.stalledCount).toBe(33);
    device.release();
    expect((await modest.readReply()).cookieLow).toBe(7);
    for (let i = 0; i < 200; i += 1) {
      await greedy.readReply();
      await greedy.read(512);
    }
  });
});

describe('a client that never reads', () => {
  const COUNT = 20_000;

  /** Connects a client that sends COUNT READs of `length` bytes each and reads no replies. */
  async function openNonReading(address: ListenAddress, length = 2 ** 20): Promise<RawClient> {
    const slow = await RawClient.open(address, '');
    slow.socket.pause();
    const item = encodeRequest({ type: READ, length });
    slow.send(Buffer.concat(Array.from({ length: COUNT }, () => item)));
    return slow;
  }

  it('uses bounded memory and does not disturb other clients', async () => {
    const { server } = serve();
    const address = await server.listen(unixAddress());
    const other = await RawClient.open(address, '');
    const before = process.memoryUsage().arrayBuffers;
    await openNonReading(address);
    // The client requested 20 GB, but the server lets it hold only a quarter of the arena.
    await pollUntil(() => server.arenaUsedBytes === 2 ** 24);
    for (let i = 0; i < 20; i += 1) {
      other.send(encodeRequest({ type: READ, length: 2 ** 20 }));
      await other.read(16 + 2 ** 20);
    }
    expect(server.arenaUsedBytes).toBe(2 ** 24);
    // Poll, because V8 frees the other client's used read buffers in a background thread.
    await pollUntil(() => {
      collectGarbage();
      return process.memoryUsage().arrayBuffers - before < 2 ** 23;
    });
  });

  it('during the handshake is answered only until its socket is full, and then times out', async () => {
    const { server, table, device } = serve();
    const description = 'x'.repeat(4000);
    for (let i = 0; i < 100; i += 1) table.add(new Export({ name: `${i}`, device, description }));
    const list = table.list.bind(table);
    let listCalls = 0;
    table.list = () => {
      listCalls += 1;
      return list();
    };
    const address = await server.listen(unixAddress());
    const reader = await RawClient.connect(address);
    await reader.read(18);
    server.setLimits({ ...DEFAULT_SERVER_LIMITS, handshakeTimeoutMs: 200 });
    const { connections } = server as unknown as { connections: NbdServer['connections'] };
    const slow: RawClient[] = [];
    // Retry, because on a busy machine the client may time out before its first option is read.
    while (listCalls === 0) {
      const client = await RawClient.connect(address);
      slow.push(client);
      await client.read(18);
      client.socket.pause();
      client.send(
        Buffer.concat([encodeClientFlags(3), ...Array<Uint8Array>(1000).fill(encodeOption(3))]),
      );
      await pollUntil(() => connections.size === 1);
    }
    expect(listCalls).toBe(1);
    // A client that does read receives every reply, and its pipelined request is not lost.
    const next = [
      encodeOption(7, encodeInfoData('disk')),
      encodeRequest({ type: READ, cookie: 9, length: 512 }),
    ];
    reader.send(
      Buffer.concat([
        encodeClientFlags(3),
        encodeOption(3),
        encodeOption(3),
        encodeOption(3),
        ...next,
      ]),
    );
    const lengths = list().map((item) => 24 + item.name.length + item.description.length);
    const listBytes = lengths.reduce((sum, length) => sum + length, 20);
    await reader.read(3 * listBytes + 52);
    expect((await reader.readReply()).cookieLow).toBe(9);
    for (const { socket } of slow) socket.destroy();
  });

  it('is dropped when other clients need the memory that it holds', async () => {
    const { server, target } = serve({ limits: { stallTimeoutMs: 200 } });
    const address = await server.listen(unixAddress());
    const slow = [await openNonReading(address, 2 ** 25), await openNonReading(address, 2 ** 25)];
    await pollUntil(() => server.arenaUsedBytes === 2 ** 26);
    const other = await RawClient.open(address, '');
    // Other requests do not wait, because they use spare slots and a long request is served in
    // parts.
    other.send(encodeRequest({ type: READ, cookie: 1, length: 512 }));
    expect((await other.readReply()).cookieLow).toBe(1);
    await other.read(512);
    expect(target.connections).toBe(3);
    while (target.connections === 3) {
      other.send(encodeRequest({ type: READ, cookie: 2, length: 2 ** 20 }));
      expect((await other.readReply()).cookieLow).toBe(2);
      await other.read(2 ** 20);
    }
    // Dropping one client frees enough memory, so the other stalled client stays connected.
    expect(target.connections).toBe(2);
    for (const { socket } of slow) socket.destroy();
  });

  it.each([
    // This unaligned write needs the whole arena.
    ['its payload', 1, encodeRequest({ type: WRITE, offset: 1, length: 2 ** 25 - 512 })],
    ['further requests', 2, encodeRequest({ type: READ, length: 2 ** 25 })],
  ])('is dropped if it trickles %s one byte at a time', async (_, clients, first) => {
    const { server } = serve({ limits: { stallTimeoutMs: 200 } });
    const address = await server.listen(unixAddress());
    const slow: RawClient[] = [];
    for (let i = 0; i < clients; i += 1) slow.push(await RawClient.open(address, ''));
    for (const client of slow) {
      client.socket.pause();
      client.send(first);
    }
    await pollUntil(() => server.arenaUsedBytes === 2 ** 26);
    const next = encodeRequest({ type: FLUSH });
    let offset = 0;
    const dripTimer = setInterval(() => {
      for (const client of slow) client.send(next.subarray(offset, offset + 1));
      offset = (offset + 1) % next.length;
    }, 5);
    const other = await RawClient.open(address, '');
    other.send(encodeRequest({ type: READ, cookie: 1, length: 512 }));
    expect((await other.readReply()).cookieLow).toBe(1);
    clearInterval(dripTimer);
    for (const { socket } of slow) socket.destroy();
  });

  it('counts as making progress for each MiB of payload that it sends or receives', async () => {
    const { server } = serve();
    const slow = await RawClient.open(await server.listen(unixAddress()), '');
    const { connections } = server as unknown as { connections: NbdServer['connections'] };
    const [connection] = connections;
    const progress = (): number => connection?.progress ?? 0;
    slow.send(encodeRequest({ type: WRITE, length: 2 ** 23 }));
    for (let sent = 0; sent < 2 ** 23; sent += 2 ** 20) {
      const before = progress();
      slow.send(new Uint8Array(2 ** 20));
      await pollUntil(() => progress() > before);
    }
    await slow.read(16);
    slow.socket.pause();
    slow.send(encodeRequest({ type: READ, length: 2 ** 25 }));
    await pollUntil(() => connection?.isPinningMemory === true);
    const before = progress();
    const readTimer = setInterval(() => void slow.socket.read(2 ** 16), 1);
    await pollUntil(() => progress() > before + 2);
    clearInterval(readTimer);
    // The reply is still being sent, so the progress was counted within a single socket write.
    expect(connection?.isPinningMemory).toBe(true);
    slow.socket.destroy();
  });

  it('is not dropped while no other client waits for memory', async () => {
    const { server, target } = serve();
    await openNonReading(await server.listen(unixAddress()));
    await pollUntil(() => server.arenaUsedBytes === 2 ** 24);
    for (let check = 0; check < 100; check += 1)
      (server as unknown as { dropStalled: NbdServer['dropStalled'] }).dropStalled();
    expect(target.connections).toBe(1);
  });
});

describe('stopping', () => {
  it('the server completes all requests that it has received, and fails none', async () => {
    const { server, device } = serve();
    const address = await server.listen(unixAddress());
    const client = await RawClient.open(address, '');
    device.stall();
    client.send(encodeRequest({ type: WRITE, cookie: 1 }, new Uint8Array(512).fill(9)));
    await pollUntil(() => device.stalledCount === 1);
    const closed = server.close(NEVER_MS);
    client.send(encodeRequest({ type: WRITE, cookie: 2, offset: 4096 }, new Uint8Array(512)));
    await expect(RawClient.connect(address)).rejects.toThrow();
    await pollUntil(() => device.stalledCount === 2);
    device.release();
    expect(await client.readReply()).toMatchObject({ cookieLow: 1, error: 0 });
    expect(await client.readReply()).toMatchObject({ cookieLow: 2, error: 0 });
    await Promise.all([closed, client.closed]);
    expect(device.bytes[0]).toBe(9);
    expect(server.arenaUsedBytes).toBe(0);
  });

  it('the server cuts off a TCP client that never stops sending, without an error reply', async () => {
    const { server } = serve();
    const client = await RawClient.open(await server.listen(LOOPBACK), '');
    const burst = Buffer.concat(Array.from({ length: 64 }, () => encodeRequest({ type: FLUSH })));
    const timer = setInterval(() => client.send(burst), 1);
    await client.readReply();
    await server.close(1500);
    await client.closed;
    clearInterval(timer);
    const errors = new Set<number>();
    for (let reply; (reply = await client.readReply().catch(() => null));) errors.add(reply.error);
    expect([...errors]).toEqual([0]);
  });

  it('an export that is removed answers new requests with ESHUTDOWN', async () => {
    const { server, device } = serve();
    const client = await RawClient.open(await server.listen(unixAddress()), '');
    device.stall();
    client.send(encodeRequest({ type: WRITE, cookie: 1 }, new Uint8Array(512)));
    await pollUntil(() => device.stalledCount === 1);
    const removed = server.removeExport('disk', NEVER_MS);
    client.send(encodeRequest({ type: READ, cookie: 2, length: 512 }));
    expect(await client.readReply()).toMatchObject({ cookieLow: 2, error: NBD_ERROR.ESHUTDOWN });
    device.release();
    expect(await client.readReply()).toMatchObject({ cookieLow: 1, error: 0 });
    await removed;
  });

  it('the server finishes within its timeout even if the device hangs', async () => {
    const { server, device } = serve();
    const client = await RawClient.open(await server.listen(unixAddress()), '');
    device.stall();
    client.send(encodeRequest({ type: READ, length: 512 }));
    await pollUntil(() => device.stalledCount === 1);
    await server.close(150);
    expect(device.stalledCount).toBe(1);
    await client.closed;
    device.release();
  });

  it('an export closes its connections, not those of others', async () => {
    const { server, table, device, target } = serve();
    table.add(new Export({ name: 'other', device }));
    const address = await server.listen(unixAddress());
    const removedClient = await RawClient.open(address, 'disk');
    const otherClient = await RawClient.open(address, 'other');
    expect(await server.removeExport('nope')).toBe(false);
    expect(await server.removeExport('disk')).toBe(true);
    await removedClient.closed;
    expect(target.connections).toBe(0);
    otherClient.send(encodeRequest({ type: READ, length: 1 }));
    await otherClient.read(17);
    const late = await RawClient.connect(address);
    await late.read(18);
    late.send(encodeClientFlags(3));
    late.send(encodeOption(7, encodeInfoData('disk')));
    expect((await late.read(20)).readUInt32BE(12)).toBe(0x80000006);
  });
});
