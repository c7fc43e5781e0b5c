// The server on real sockets: listeners, limits, time-outs, clients that do not read, shutdown.
// What it answers is in conformance.test.ts.
import { once } from 'node:events';
import { readFileSync, statSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { join } from 'node:path';
import { PassThrough } from 'node:stream';

import type { LogFields } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { COMMAND, NBD_ERROR, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { AccessPolicy, parseAccessRule } from '../../../daemon/net/access.ts';
import type { ListenAddress } from '../../../daemon/net/address.ts';
import { DEFAULT_SERVER_LIMITS } from '../../../daemon/net/limits.ts';
import type { NodeConnection } from '../../../daemon/net/node-connection.ts';
import { NbdServer, type NbdServerOptions } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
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

const { READ, WRITE, FLUSH, DISC } = COMMAND;
const LOOPBACK: ListenAddress = { kind: 'tcp', host: '127.0.0.1', port: 0 };

/** A time-out that is not under test: no machine is too busy for it. */
const NEVER_MS = 200_000;

const dir = createTempDir();
const servers: NbdServer[] = [];
let socketCount = 0;

afterEach(async () => {
  await Promise.all(servers.splice(0).map((server) => server.close(200)));
});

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

function serve(options: Partial<NbdServerOptions> = {}): TestServer {
  const loop = createNodeLoop();
  const table = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: 2 ** 17 });
  const target = new Export({ name: 'disk', device });
  table.add(target);
  const limits = { handshakeTimeoutMs: NEVER_MS, ...options.limits };
  const server = new NbdServer({ exports: table, loop, ...options, limits });
  servers.push(server);
  return { server, table, device, target };
}

/** What a client is told who is turned away. He has a second to ask: if the machine stood still, he comes again. */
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
  it('has the kernel ask after a minute whether a silent client is there', async () => {
    const tcp = await serve().server.listen(LOOPBACK);
    await RawClient.open(tcp, '');
    const port = tcp.kind === 'tcp' ? tcp.port.toString(16).toUpperCase().padStart(4, '0') : '';
    // Local address, the other, state (01: established), queues, timer (02: keepalive) and when, in 1/100 s.
    const line = new RegExp(`: 0100007F:${port} \\S+ 01 \\S+ 02:(\\S+)`);
    const [, when = ''] = line.exec(readFileSync('/proc/net/tcp', 'utf8')) ?? [];
    expect(parseInt(when, 16)).toBeLessThanOrEqual(6000);
  });

  it('takes the place of a dead server, and leaves no file behind', async () => {
    const address = unixAddress();
    const dead = createServer().listen(address.path);
    await once(dead, 'listening');
    // What a killed process leaves: the file stays, nobody answers.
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

  it('says in one line why it cannot be', async () => {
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
  it('that says nothing is dropped after the handshake time-out; one in transmission is not', async () => {
    const { server, target } = serve({ limits: { handshakeTimeoutMs: 100 } });
    const address = await server.listen(unixAddress());
    // All of its handshake is there when the time begins: no machine is too busy for it.
    const [input, output] = [new PassThrough(), new PassThrough()];
    input.write(Buffer.concat([encodeClientFlags(3), encodeOption(7, encodeInfoData('disk'))]));
    const served = server.serve(input, output, 'pipe');
    await pollUntil(() => target.connections === 1);
    // He came later: when his time is over, the other's would have been.
    const silent = await RawClient.connect(address);
    await silent.closed;
    input.end(encodeRequest({ type: READ, length: 1 }));
    const chunks: Buffer[] = [];
    for await (const chunk of output) chunks.push(chunk as Buffer);
    expect(Buffer.concat(chunks).length).toBe(18 + 52 + 17);
    await served;
  });

  it('too many is turned away, and has its place when another leaves', async () => {
    const { server } = serve({ limits: { maxConnections: 2 } });
    const address = await server.listen(unixAddress());
    const [first] = [await RawClient.open(address, ''), await RawClient.open(address, '')];
    const text = 'cannot accept the connection: limit of 2 connections reached';
    expect(await readRefusal(address)).toEqual([REPLY.ERR_POLICY, text]);
    first.send(encodeRequest({ type: DISC }));
    await first.closed;
    await RawClient.open(address, '');
  });

  it('too many holds little, and not for long; of all of them the log has a few lines', async () => {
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

  it('that the daemon itself invites takes no place, and needs none', async () => {
    const { server } = serve({ limits: { maxConnections: 1, maxConnectionsPerClient: 1 } });
    const address = await server.listen(unixAddress());
    const invited = unixAddress();
    const listener = await server.listenInternal(invited.path, '/dev/nbd0', () => undefined);
    const before = await RawClient.open(invited, '');
    const guest = await RawClient.open(address, '');
    const after = [await RawClient.open(invited, ''), await RawClient.open(invited, '')];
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

  it('that stops sending still gets its answers', async () => {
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

  it('is under the rules of the moment, not of those when he came', async () => {
    const { server } = serve();
    const client = await RawClient.connect(await server.listen(unixAddress()));
    await client.read(18);
    client.send(encodeClientFlags(3));
    // An option that is answered: the server knows him now.
    client.send(encodeOption(OPTION.LIST));
    await client.read(20 + 4 + 'disk'.length + 20);
    const rule = parseAccessRule('uid:4242');
    server.setPolicy(new AccessPolicy(TLS_MODE.OFF, { allow: rule && [rule] }));
    client.send(encodeOption(OPTION.GO, encodeInfoData('disk')));
    expect((await client.read(20)).readUInt32BE(12)).toBe(REPLY.ERR_POLICY);
  });

  it('that asks for much at once does not stand before one that asks for little', async () => {
    const { server, device } = serve();
    const address = await server.listen(unixAddress());
    const [greedy, modest] = [await RawClient.open(address, ''), await RawClient.open(address, '')];
    const read = (cookie: number): Uint8Array => encodeRequest({ type: READ, cookie, length: 512 });
    device.stall();
    for (let i = 0; i < 200; i += 1) greedy.send(read(i));
    await pollUntil(() => device.stalledCount >= 32);
    modest.send(read(7));
    await pollUntil(() => device.stalledCount > 32);
    // All else that was asked for waits in the connection.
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

  async function openNonReading(address: ListenAddress, length = 2 ** 20): Promise<RawClient> {
    const slow = await RawClient.open(address, '');
    slow.socket.pause();
    const item = encodeRequest({ type: READ, length });
    slow.send(Buffer.concat(Array.from({ length: COUNT }, () => item)));
    return slow;
  }

  it('does not grow the server, and does not disturb others', async () => {
    const { server } = serve();
    const address = await server.listen(unixAddress());
    const other = await RawClient.open(address, '');
    const before = process.memoryUsage().arrayBuffers;
    await openNonReading(address);
    // 20 GB were asked for: a quarter of the arena and a little buffer are what it gets.
    await pollUntil(() => server.arenaUsedBytes === 2 ** 24);
    for (let i = 0; i < 20; i += 1) {
      other.send(encodeRequest({ type: READ, length: 2 ** 20 }));
      await other.read(16 + 2 ** 20);
    }
    expect(server.arenaUsedBytes).toBe(2 ** 24);
    // What the other client has read is nobody's any more: V8 lets go of it in a thread of its own.
    await pollUntil(() => {
      collectGarbage();
      return process.memoryUsage().arrayBuffers - before < 2 ** 23;
    });
  });

  it('in the handshake is answered as far as its socket takes it, and dropped in time', async () => {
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
    const { connections } = server as unknown as { connections: ReadonlySet<NodeConnection> };
    const slow: RawClient[] = [];
    // If the machine stood still, his time was over before he was heard.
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
    // Who reads gets all he has asked for, and what comes behind it is not lost.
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

  it('is dropped when others lack the memory it holds', async () => {
    const { server, target } = serve({ limits: { stallTimeoutMs: 200 } });
    const address = await server.listen(unixAddress());
    const slow = [await openNonReading(address, 2 ** 25), await openNonReading(address, 2 ** 25)];
    await pollUntil(() => server.arenaUsedBytes === 2 ** 26);
    const other = await RawClient.open(address, '');
    // Nobody is waited for: a long request goes in parts.
    other.send(encodeRequest({ type: READ, cookie: 1, length: 512 }));
    expect((await other.readReply()).cookieLow).toBe(1);
    await other.read(512);
    expect(target.connections).toBe(3);
    while (target.connections === 3) {
      other.send(encodeRequest({ type: READ, cookie: 2, length: 2 ** 20 }));
      expect((await other.readReply()).cookieLow).toBe(2);
      await other.read(2 ** 20);
    }
    // One is enough: the other may stand still as long as it likes.
    expect(target.connections).toBe(2);
    for (const { socket } of slow) socket.destroy();
  });

  it.each([
    // Unaligned, it has all memory there is.
    ['its payload', 1, encodeRequest({ type: WRITE, offset: 1, length: 2 ** 25 - 512 })],
    ['requests, and reads nothing,', 2, encodeRequest({ type: READ, length: 2 ** 25 })],
  ])('is dropped when it sends %s by single bytes', async (_, clients, first) => {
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

  it('is seen to move by each MiB of a payload, one way and the other', async () => {
    const { server } = serve();
    const slow = await RawClient.open(await server.listen(unixAddress()), '');
    const { connections } = server as unknown as { connections: ReadonlySet<NodeConnection> };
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
    // The reply is still one write that is under way.
    expect(connection?.isPinningMemory).toBe(true);
    slow.socket.destroy();
  });

  it('is left alone while nobody waits', async () => {
    const { server, target } = serve();
    await openNonReading(await server.listen(unixAddress()));
    await pollUntil(() => server.arenaUsedBytes === 2 ** 24);
    for (let check = 0; check < 100; check += 1)
      (server as unknown as { dropStalled(): void }).dropStalled();
    expect(target.connections).toBe(1);
  });
});

describe('the end', () => {
  it('of the server: what is in flight is answered, what comes is ESHUTDOWN', async () => {
    const { server, device } = serve();
    const address = await server.listen(unixAddress());
    const client = await RawClient.open(address, '');
    device.stall();
    client.send(encodeRequest({ type: WRITE, cookie: 1 }, new Uint8Array(512).fill(9)));
    await pollUntil(() => device.stalledCount === 1);
    const closed = server.close(NEVER_MS);
    await expect(RawClient.connect(address)).rejects.toThrow();
    client.send(encodeRequest({ type: READ, cookie: 2, length: 512 }));
    expect(await client.readReply()).toMatchObject({ cookieLow: 2, error: NBD_ERROR.ESHUTDOWN });
    device.release();
    expect(await client.readReply()).toMatchObject({ cookieLow: 1, error: 0 });
    await Promise.all([closed, client.closed]);
    expect(device.bytes[0]).toBe(9);
    expect(server.arenaUsedBytes).toBe(0);
  });

  it('of the server is bounded, whatever device and clients do', async () => {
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

  it('of an export closes its connections, not those of others', async () => {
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
