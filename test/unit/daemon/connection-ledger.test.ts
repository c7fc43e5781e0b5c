// Tests how a new daemon learns what happened to the connections that a killed daemon had to its
// remote legs (NBD exports). Writes on such an orphaned connection may still take effect until the
// server closes the connection, and until then the connection is "unfenced".
//
// The killed daemon listed its connections in the ledger file, connections.json. Each entry has
// keys, which identify the export, and a trace, which identifies the socket in the kernel's tables
// under /proc/net. A connection is "unobservable" if those tables do not reveal whether the server
// has closed it.
import { existsSync, readFileSync, readlinkSync, renameSync, writeFileSync } from 'node:fs';
import { createConnection, createServer, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { formatTcpAddress } from '../../../daemon/host/os/socket-tables.ts';
import { countUnfenced } from '../../../daemon/nbd/remote/fence.ts';
import {
  recordConnection,
  openConnectionLedger,
  getFenceWaitStartMs,
  wasUsedByPreviousDaemon,
} from '../../../daemon/nbd/remote/ledger.ts';
import {
  readOrphanStates,
  traceSocket,
  type SocketTrace,
} from '../../../daemon/nbd/remote/socket-trace.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';

const dir = createTempDir();
const accepted: Socket[] = [];
const servers = [1, 2].map(() =>
  createServer({ allowHalfOpen: true }, (socket) => {
    accepted.push(socket.on('error', () => undefined));
  }),
);
afterAll(() => {
  for (const socket of accepted) socket.destroy();
  for (const server of servers) server.close();
});

/** Returns the state of the traced connection: 'open', 'closed by the server' or 'unobservable'. */
const getSocketState = (trace: SocketTrace): string => readOrphanStates([trace])[0] ?? 'none';

async function waitForState(trace: SocketTrace, state: string): Promise<void> {
  await pollUntil(() => getSocketState(trace) === state);
}

/** Connects to a Unix socket path or a loopback port, and returns the client and server ends. */
async function connectPair(address: string | number): Promise<readonly [Socket, Socket]> {
  accepted.length = 0;
  const options =
    typeof address === 'string' ? { path: address } : { port: address, host: '127.0.0.1' };
  const client = createConnection({ ...options, allowHalfOpen: true }).on('error', () => undefined);
  await pollUntil(() => accepted[0] !== undefined);
  return [client, accepted[0] as Socket];
}

describe("the kernel's socket tables", () => {
  it('show an orphaned Unix connection as open until the server closes its end', async () => {
    const path = join(dir, 'far socket');
    await new Promise<void>((done) => servers[0]?.listen(path, done));
    // The server's socket file may have been renamed after it was bound.
    const moved = join(dir, 'moved');
    renameSync(path, moved);
    const [client, server] = await connectPair(moved);
    const trace = traceSocket(client) ?? { table: 'unix', name: 'none' };
    expect(trace).toEqual({ table: 'unix', name: path });
    expect(getSocketState(trace)).toBe('closed by the server');
    client.destroy();
    await waitForState(trace, 'open');
    server.destroy();
    await waitForState(trace, 'closed by the server');
  });

  it.each([
    ['a FIN', (server: Socket) => server.end(), 'closed by the server'],
    ['a reply, which causes a reset', (server: Socket) => server.write('late'), 'unobservable'],
  ])(
    'show an orphaned TCP connection as open until the server sends %s',
    async (_, action, state) => {
      const server = servers[1];
      if (server?.listening === false) {
        await new Promise<void>((done) => server.listen(0, '127.0.0.1', done));
      }
      const [client, other] = await connectPair((server?.address() as AddressInfo).port);
      const trace = traceSocket(client);
      expect(trace?.table).toBe('tcp');
      if (trace === undefined) return;
      // The socket still belongs to a live process, so it is not an orphan.
      expect(getSocketState(trace)).toBe('unobservable');
      client.destroy();
      await waitForState(trace, 'open');
      action(other);
      await waitForState(trace, state);
    },
  );
});

describe('the ledger file', () => {
  const path = join(dir, 'connections.json');
  const bootId = readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim();
  const network = readlinkSync('/proc/self/ns/net');
  const trace = { table: 'tcp', name: '0100007F:0001 0100007F:0002' } as const;
  const unix = { table: 'unix', name: '/x.sock' } as const;

  it('lists the open connections, and is removed when there are none', () => {
    openConnectionLedger(dir, SILENT_LOG);
    const removers = ['a', 'b'].map((key) =>
      recordConnection({ keys: [key], timeoutMs: 1000, trace }),
    );
    expect(JSON.parse(readFileSync(path, 'utf8'))).toEqual({
      ...{ format: 1, bootId, network },
      connections: [
        { keys: ['a'], timeoutMs: 1000, trace },
        { keys: ['b'], timeoutMs: 1000, trace },
      ],
    });
    for (const remove of removers) remove();
    expect(existsSync(path)).toBe(false);
  });

  /**
   * Simulates the start of a daemon whose predecessor had a connection to the export `key`: writes
   * a ledger file with that one entry, and opens the ledger. `boot` is the boot ID under which the
   * predecessor ran. `timeoutMs` is how long the connection counts as unfenced if it is
   * unobservable.
   */
  function startWithRecord(
    key: string,
    boot: string,
    connectionTrace: SocketTrace,
    timeoutMs: number,
  ): void {
    const connections = [{ keys: [key], timeoutMs, trace: connectionTrace }];
    writeFileSync(path, JSON.stringify({ format: 1, bootId: boot, network, connections }));
    openConnectionLedger(dir, SILENT_LOG);
  }

  it('counts an unobservable connection as unfenced until its timeout, and then drops it', async () => {
    const keys = ['brief'];
    const startMs = performance.now();
    startWithRecord('brief', bootId, trace, 300);
    await pollUntil(() => countUnfenced(keys) === 0);
    expect(performance.now() - startMs).toBeGreaterThanOrEqual(300);
    expect(getFenceWaitStartMs(keys)).toBeUndefined();
    expect(existsSync(path)).toBe(false);
    expect(wasUsedByPreviousDaemon(keys)).toBe(true);
  });

  it.each([
    ['yes, if it is unobservable and from this boot', bootId, trace, 1e12, 1],
    ['no, if the reboot was longer ago than its timeout', 'other', trace, 300, 0],
    ['yes, if the reboot was within its timeout', 'other', trace, 1e12, 1],
    ['no, for a Unix socket from an earlier boot', 'other', unix, 1e12, 0],
  ])(
    'decides whether a connection is unfenced: %s',
    async (name, boot, connectionTrace, timeoutMs, count) => {
      startWithRecord(name, boot, connectionTrace, timeoutMs);
      await sleep(1);
      expect(countUnfenced([name])).toBe(count);
      expect(getFenceWaitStartMs([name]) === undefined).toBe(count === 0);
      if (count > 0) expect(wasUsedByPreviousDaemon([name])).toBe(true);
    },
  );
});

it.each([
  ['127.0.0.1', '0100007F'],
  ['::1', '00000000000000000000000001000000'],
  ['::ffff:127.0.0.1', '0000000000000000FFFF00000100007F'],
  ['fe80::102:304%eth0', '000080FE000000000000000004030201'],
])('formats %s as the TCP tables of a little-endian machine do', (address, expected) => {
  expect(formatTcpAddress(address, 10809)).toBe(`${expected}:2A39`);
});
