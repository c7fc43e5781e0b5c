// Clients whose sockets go to the thread of their export, whatever they send before that.
import { readdirSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { COMMAND, OPTION } from '../../../core/nbd/proto.ts';
import { AccessPolicy } from '../../../daemon/net/access.ts';
import type { ListenAddress } from '../../../daemon/net/address.ts';
import { NbdServer, type NbdServerOptions } from '../../../daemon/net/server.ts';
import type { HandoffTarget } from '../../../daemon/net/socket-handoff.ts';
import { loadTlsCredentials } from '../../../daemon/tls/credentials.ts';
import { TlsTerminator } from '../../../daemon/tls/terminator.ts';
import type { WorkerRunner } from '../../../daemon/worker/runner.ts';
import { WorkerExport } from '../../../daemon/worker/export.ts';
import {
  encodeClientFlags,
  encodeInfoData,
  encodeOption,
  encodeRequest,
} from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

const dir = createTempDir();
const servers: NbdServer[] = [];
const pskFile = join(dir, 'psk');
writeFileSync(pskFile, 'carol:00112233445566778899aabbccddeeff\n');
const KEYS = { certificates: undefined, pskFile, verifyClients: false };
const listOpenFds = (): readonly string[] => readdirSync('/proc/self/fd');

afterEach(async () => {
  await Promise.all(servers.splice(0).map((server) => server.close(200)));
});

async function listen(options: NbdServerOptions): Promise<readonly [NbdServer, ListenAddress]> {
  const server = new NbdServer({ ...options, limits: { handshakeTimeoutMs: 200_000 } });
  servers.push(server);
  const path = join(dir, `${String(performance.now())}.sock`);
  return [server, await server.listen({ kind: 'unix', path })];
}

/** An export that only remembers what its clients had sent when they came. */
function createRecordingExport(earlyData: Buffer[], hasCapacity = true): HandoffTarget {
  return {
    ...{ name: 'disk', sizeBytes: 2 ** 20, transmissionFlags: 1, contexts: [] },
    // Some of these are more than any socket takes.
    description: 'x'.repeat(4000),
    ...{ readOnly: false, preferredBlockBytes: 4096, logicalBlockBytes: 512 },
    ...{ connections: 0, requestsInFlight: 0, isShuttingDown: false },
    beginShutdown: () => Promise.resolve(),
    hasOtherWriter: () => Promise.resolve(false),
    take: (_fds, bytes, _agreed, onClosed) => {
      earlyData.push(Buffer.from(bytes));
      if (!hasCapacity) return undefined;
      setImmediate(onClosed, '');
      const noop = (): void => undefined;
      return { hangUp: noop, quiesce: noop, drop: noop, fd: -1 };
    },
  };
}

/** In the kernel, where the server finds them. */
const sendAndWait = ({ socket }: RawClient, bytes: Uint8Array): Promise<unknown> =>
  new Promise((resolve) => socket.write(bytes, resolve));

/**
 * Reads no answers, and so keeps the last of them from leaving: asks until the kernel takes no more, but the
 * server's own buffer does, for else it would not listen to the `last` option. Returns when it has.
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

it('takes along what a client sent that reads no answers before', async () => {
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
  // Its socket is full of answers, so it cannot have gone yet.
  expect(earlyData).toEqual([]);
  client.socket.resume();
  await client.closed;
  expect(earlyData).toEqual([Buffer.from(first)]);
});

it('a defect in a handshake ends that connection, is in the log, and disturbs no other', async () => {
  const errors: string[] = [];
  const exports = new ExportTable();
  exports.add(createRecordingExport([]));
  const find = exports.find.bind(exports);
  exports.find = (name) => {
    if (name === 'defect') throw new Error('a broken promise');
    return find(name);
  };
  const log = { ...SILENT_LOG, error: (fields: object) => errors.push(JSON.stringify(fields)) };
  const [, address] = await listen({ exports, log });
  const other = await RawClient.connect(address);
  const client = await RawClient.connect(address);
  client.send(
    Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('defect'))]),
  );
  await client.closed;
  expect(errors).toEqual([expect.stringContaining('a broken promise')]);
  other.send(
    Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.GO, encodeInfoData('disk'))]),
  );
  await other.read(18 + 52);
});

describe('without descriptors left', () => {
  it('a client is hung up on, and others are served', async () => {
    const log: string[] = [];
    const exports = new ExportTable();
    exports.add(createRecordingExport([], false));
    const warn = (fields: object): unknown => log.push(JSON.stringify(fields));
    const [, address] = await listen({ exports, log: { ...SILENT_LOG, warn } });
    for (const _ of [1, 2]) await (await RawClient.open(address, 'disk')).closed;
    expect(log).toEqual(Array(2).fill(expect.stringContaining('no file descriptors left')));
  });

  it('none is kept of what could not be had whole', async () => {
    const before = listOpenFds();
    const noHost: unknown = undefined;
    const workerExport = new WorkerExport('disk', noHost as WorkerRunner);
    const badFds = { input: -1, output: -1 };
    expect(
      workerExport.take(badFds, new Uint8Array(), DEFAULT_NEGOTIATED, () => undefined),
    ).toBeUndefined();
    expect(
      workerExport.take(
        { ...badFds, input: 0 },
        new Uint8Array(),
        DEFAULT_NEGOTIATED,
        () => undefined,
      ),
    ).toBeUndefined();
    const { done } = new TlsTerminator(loadTlsCredentials(KEYS)).start(-1, new Uint8Array(), 1000);
    await expect(done).rejects.toThrow('no file descriptors left');
    // Of clients before some may be closed only now.
    expect(listOpenFds().filter((fd) => !before.includes(fd))).toEqual([]);
  });
});

it('clients that send before STARTTLS is acknowledged leave no descriptor behind', async () => {
  const exports = new ExportTable();
  exports.add(createRecordingExport([]));
  const tls = new TlsTerminator(loadTlsCredentials(KEYS));
  const policy = new AccessPolicy(TLS_MODE.SELECTIVE);
  const [server, address] = await listen({ exports, tls, policy });
  const connectOnce = async (): Promise<number> => {
    const client = await fillSocketBuffer(server, address, encodeOption(OPTION.STARTTLS));
    await sendAndWait(client, Buffer.from('no TLS at all'));
    client.socket.resume();
    await client.closed;
    return listOpenFds().length;
  };
  // With the first comes the TLS thread; some of his own may still be open.
  const first = await connectOnce();
  for (const _ of [1, 2, 3, 4]) await connectOnce();
  // The last ones may be on their way out; the test's own limit ends it.
  await pollUntil(() => listOpenFds().length <= first, { intervalMs: 20 });
  expect(listOpenFds().length).toBeLessThanOrEqual(first);
});
