// Tests how the NBD server hands a client's socket to the export's worker thread after the
// handshake, or to TLS after STARTTLS. Bytes that the client sent early must go with the
// socket, and no descriptor may leak.
import { readdirSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { COMMAND, OPTION } from '../../../core/nbd/proto.ts';
import { AccessPolicy } from '../../../daemon/nbd/server/access.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { NbdServer, type NbdServerOptions } from '../../../daemon/nbd/server/server.ts';
import type { HandoffTarget } from '../../../daemon/nbd/server/socket-handoff.ts';
import { loadTlsCredentials } from '../../../daemon/nbd/tls/credentials.ts';
import { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import type { WorkerRunner } from '../../../daemon/engine/worker/runner.ts';
import { WorkerExport } from '../../../daemon/engine/worker/export.ts';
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

const dir = createTempDir();
const servers: NbdServer[] = [];
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, 'carol:00112233445566778899aabbccddeeff\n', { mode: 0o600 });
const KEYS = { certificates: undefined, pskFile, verifyClients: false };
const listOpenFds = (): readonly string[] => readdirSync('/proc/self/fd');

afterEach(async () => {
  await Promise.all(servers.splice(0).map((server) => server.close(200)));
});

/**
 * Starts an NBD server on a new Unix socket, with a handshake timeout that no test reaches. The
 * server is closed after the test.
 */
async function listen(
  options: Omit<NbdServerOptions, keyof typeof NO_STORES>,
): Promise<readonly [NbdServer, ListenAddress]> {
  const server = new NbdServer({
    ...NO_STORES,
    ...options,
    limits: { handshakeTimeoutMs: 200_000 },
  });
  servers.push(server);
  const path = join(dir, `${String(performance.now())}.sock`);
  return [server, await server.listen({ kind: 'unix', path })];
}

/**
 * Returns a fake export named `disk`. When a client is handed over, the export appends to
 * `earlyData` the bytes that the client had already sent, and then reports the connection as
 * closed. If `hasCapacity` is false, the export records the bytes but refuses the client, as if no
 * descriptors were left.
 */
function createRecordingExport(earlyData: Buffer[], hasCapacity = true): HandoffTarget {
  return {
    ...{ name: 'disk', sizeBytes: 2 ** 20, transmissionFlags: 1, contexts: [] },
    // A long description lets a few INFO replies fill the socket buffer.
    description: 'x'.repeat(4000),
    ...{ readOnly: false, preferredBlockBytes: 4096, logicalBlockBytes: 512 },
    ...{ connections: 0, requestsInFlight: 0, isShuttingDown: false },
    beginShutdown: () => Promise.resolve(),
    hasSession: () => Promise.resolve(false),
    handOver: () => Promise.resolve(true),
    take: (_socket, bytes, _agreed, onClosed) => {
      earlyData.push(Buffer.from(bytes));
      if (!hasCapacity) return undefined;
      setImmediate(onClosed, '', false);
      const noop = (): void => undefined;
      return { hangUp: noop, quiesce: noop, drop: noop, fd: -1 };
    },
  };
}

/** Sends `bytes` and waits until the kernel has them, so that the server can read them. */
const sendAndWait = ({ socket }: RawClient, bytes: Uint8Array): Promise<unknown> =>
  new Promise((resolve) => socket.write(bytes, resolve));

/**
 * Connects a client that reads no replies, so that the reply to `lastOption` cannot be sent yet.
 * The client sends INFO options until the kernel's socket buffer is full, but stops before the
 * server's own buffer fills, because the server would then stop reading. Returns once the server
 * has processed `lastOption`.
 */
async function fillSocketBuffer(
  server: NbdServer,
  address: ListenAddress,
  lastOption: Uint8Array,
): Promise<RawClient> {
  const client = await RawClient.connect(address);
  await client.read(18);
  client.socket.pause();
  client.send(encodeClientFlags(3));
  const { connections } = server as unknown as {
    connections: ReadonlySet<{ output: Socket; handshake: { state: string } | undefined }>;
  };
  const connection = [...connections].at(-1);
  const output = connection?.output;
  while (output?.writableLength === 0) {
    const before = output.bytesWritten;
    client.send(encodeOption(OPTION.INFO, encodeInfoData('', [2])));
    await pollUntil(() => output.bytesWritten !== before);
  }
  client.send(lastOption);
  await pollUntil(() => connection?.handshake?.state !== 'OPTION');
  return client;
}

it('hands over a request that the client sent before reading the handshake replies', async () => {
  const earlyData: Buffer[] = [];
  const exports = new ExportTable();
  const disk = createRecordingExport(earlyData);
  exports.add(disk);
  const [server, address] = await listen({ exports });
  const client = await fillSocketBuffer(
    server,
    address,
    encodeOption(OPTION.GO, encodeInfoData('')),
  );
  const first = encodeRequest({ type: COMMAND.READ, length: 512 });
  await sendAndWait(client, first);
  // The handover cannot have happened yet, because replies are still waiting to be sent.
  expect(earlyData).toEqual([]);
  client.socket.resume();
  await client.closed;
  expect(earlyData).toEqual([Buffer.from(first)]);
});

it('logs an internal error in a handshake, and closes only that connection', async () => {
  const errors: string[] = [];
  const exports = new ExportTable();
  exports.add(createRecordingExport([]));
  const find = exports.find.bind(exports);
  exports.find = (name) => {
    if (name === 'crash') throw new Error('injected internal error');
    return find(name);
  };
  const log = { ...SILENT_LOG, error: (fields: object) => errors.push(JSON.stringify(fields)) };
  const [, address] = await listen({ exports, log });
  const other = await RawClient.connect(address);
  const client = await RawClient.connect(address);
  client.send(
    Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('crash'))]),
  );
  await client.closed;
  expect(errors).toEqual([expect.stringContaining('injected internal error')]);
  other.send(
    Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('disk'))]),
  );
  await other.read(18 + 52);
});

describe('when no file descriptors are left', () => {
  it('disconnects the client and keeps accepting connections', async () => {
    const log: string[] = [];
    const exports = new ExportTable();
    exports.add(createRecordingExport([], false));
    const warn = (fields: object): unknown => log.push(JSON.stringify(fields));
    const [, address] = await listen({ exports, log: { ...SILENT_LOG, warn } });
    for (const _ of [1, 2]) await (await RawClient.open(address, 'disk')).closed;
    expect(log).toEqual(Array(2).fill(expect.stringContaining('no file descriptors left')));
  });

  it('refuses a socket that cannot be duplicated, and leaks no descriptor', () => {
    const before = listOpenFds();
    const noHost: unknown = undefined;
    const workerExport = new WorkerExport('disk', noHost as WorkerRunner);
    const ignore = (): void => undefined;
    expect(
      workerExport.take({ fd: -1 }, new Uint8Array(), DEFAULT_NEGOTIATED, ignore, ignore),
    ).toBeUndefined();
    // Look only for new descriptors, because those of earlier clients may still be closing.
    expect(listOpenFds().filter((fd) => !before.includes(fd))).toEqual([]);
  });
});

it('leaks no descriptors for clients that send data before STARTTLS is acknowledged', async () => {
  const exports = new ExportTable();
  exports.add(createRecordingExport([]));
  const tls = new TlsTerminator(loadTlsCredentials(KEYS));
  const policy = new AccessPolicy(TLS_MODE.SELECTIVE);
  const [server, address] = await listen({ exports, tls, policy });
  /**
   * Runs a client that sends garbage before its STARTTLS is acknowledged. Returns the number of
   * open descriptors once the client has been disconnected.
   */
  const connectOnce = async (): Promise<number> => {
    const client = await fillSocketBuffer(server, address, encodeOption(OPTION.STARTTLS));
    await sendAndWait(client, Buffer.from('no TLS at all'));
    client.socket.resume();
    await client.closed;
    return listOpenFds().length;
  };
  const first = await connectOnce();
  for (const _ of [1, 2, 3, 4]) await connectOnce();
  // The last descriptors may still be closing. A leak makes the test time out.
  await pollUntil(() => listOpenFds().length <= first, { intervalMs: 20 });
  expect(listOpenFds().length).toBeLessThanOrEqual(first);
});
