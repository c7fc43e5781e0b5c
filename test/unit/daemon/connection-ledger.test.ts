// What is known of the connections of a daemon that was killed: by the kernel's tables, and by its own record.
import { existsSync, readFileSync, readlinkSync, renameSync, writeFileSync } from 'node:fs';
import { createConnection, createServer, type AddressInfo, type Socket } from 'node:net';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { getSocketFd } from '../../../daemon/net/socket-handoff.ts';
import { countUnfenced } from '../../../daemon/remote/fence.ts';
import {
  recordConnection,
  openConnectionLedger,
  getFenceWaitStartMs,
  wasUsedByPreviousDaemon,
} from '../../../daemon/remote/ledger.ts';
import {
  readOrphanStates,
  traceSocket,
  type SocketTrace,
} from '../../../daemon/remote/socket-trace.ts';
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

const getSocketState = (trace: SocketTrace): string => readOrphanStates([trace])[0] ?? 'none';

async function waitForState(trace: SocketTrace, state: string): Promise<void> {
  await pollUntil(() => getSocketState(trace) === state);
}

/** Two ends of a connection. */
async function connectPair(address: string | number): Promise<readonly [Socket, Socket]> {
  accepted.length = 0;
  const options =
    typeof address === 'string' ? { path: address } : { port: address, host: '127.0.0.1' };
  const client = createConnection({ ...options, allowHalfOpen: true }).on('error', () => undefined);
  await pollUntil(() => accepted[0] !== undefined);
  return [client, accepted[0] as Socket];
}

describe('what the kernel shows', () => {
  it('of a unix socket: under way until the server has closed its end', async () => {
    const path = join(dir, 'far socket');
    await new Promise<void>((done) => servers[0]?.listen(path, done));
    // A server's socket may have been moved since.
    const moved = join(dir, 'moved');
    renameSync(path, moved);
    const [client, server] = await connectPair(moved);
    const trace = traceSocket(getSocketFd(client) ?? -1) ?? { table: 'unix', name: 'none' };
    expect(trace).toEqual({ table: 'unix', name: path });
    expect(getSocketState(trace)).toBe('closed by the server');
    client.destroy();
    await waitForState(trace, 'open');
    server.destroy();
    await waitForState(trace, 'closed by the server');
  });

  it.each([
    ['its end', (server: Socket) => server.end(), 'closed by the server'],
    ['a reply, which is reset', (server: Socket) => server.write('late'), 'unobservable'],
  ])('of TCP: under way until the server sends %s', async (_, action, state) => {
    const server = servers[1];
    if (server?.listening === false) {
      await new Promise<void>((done) => server.listen(0, '127.0.0.1', done));
    }
    const [client, other] = await connectPair((server?.address() as AddressInfo).port);
    const trace = traceSocket(getSocketFd(client) ?? -1);
    expect(trace?.table).toBe('tcp');
    if (trace === undefined) return;
    // In use by a process, and not by one that is gone.
    expect(getSocketState(trace)).toBe('unobservable');
    client.destroy();
    await waitForState(trace, 'open');
    action(other);
    await waitForState(trace, state);
  });
});

describe('the record', () => {
  const path = join(dir, 'connections.json');
  const bootId = readFileSync('/proc/sys/kernel/random/boot_id', 'utf8').trim();
  const network = readlinkSync('/proc/self/ns/net');
  const trace = { table: 'tcp', name: '0100007F:0001 0100007F:0002' } as const;
  const unix = { table: 'unix', name: '/x.sock' } as const;

  it('has what is in use, and is no more when nothing is', () => {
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

  /** A daemon starts after one that had a connection to the export `key`. */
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

  it('counts what is out of sight as not fenced for its time-out, and then strikes it out', async () => {
    const keys = ['brief'];
    const startMs = performance.now();
    startWithRecord('brief', bootId, trace, 300);
    await pollUntil(() => countUnfenced(keys) === 0);
    expect(performance.now() - startMs).toBeGreaterThanOrEqual(300);
    expect(getFenceWaitStartMs(keys)).toBeUndefined();
    expect([existsSync(path), wasUsedByPreviousDaemon(keys)]).toEqual([false, true]);
  });

  it.each([
    ['of this boot, out of sight', bootId, trace, 1e12, 1],
    ['of another boot, which was longer ago: not at all', 'other', trace, 300, 0],
    ['of another boot, which was a moment ago', 'other', trace, 1e12, 1],
    ['of a unix socket, whose server has gone with its boot', 'other', unix, 1e12, 0],
  ])('counts as not fenced %s', async (name, boot, connectionTrace, timeoutMs, count) => {
    startWithRecord(name, boot, connectionTrace, timeoutMs);
    await sleep(1);
    expect(countUnfenced([name])).toBe(count);
    expect(getFenceWaitStartMs([name]) === undefined).toBe(count === 0);
    if (count > 0) expect(wasUsedByPreviousDaemon([name])).toBe(true);
  });
});
