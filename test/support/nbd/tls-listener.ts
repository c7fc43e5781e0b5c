// NBD servers on the loopback interface, for tests that perform the client's side of TLS themselves.
import type { Socket } from 'node:net';

import { ExportTable } from '../../../core/export/export-table.ts';
import { TLS_MODE } from '../../../core/nbd/directory.ts';
import { OPTION, SIZE } from '../../../core/nbd/proto.ts';
import { AccessPolicy } from '../../../daemon/nbd/server/access.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { DEFAULT_SERVER_LIMITS } from '../../../daemon/nbd/server/limits.ts';
import type { NodeConnection } from '../../../daemon/nbd/server/node-connection.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import type { TlsTerminator } from '../../../daemon/nbd/tls/terminator.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { encodeClientFlags, encodeOption } from './messages.ts';
import { RawClient } from './raw-client.ts';
import { NO_STORES } from './no-stores.ts';

interface TlsTestClient {
  /** The client's socket, on which STARTTLS has been acknowledged. */
  readonly socket: Socket;
  readonly server: NbdServer;
  readonly connection: NodeConnection;
  /** The reasons with which the server has refused the client. */
  readonly refusals: readonly string[];
}

/** Connects and negotiates STARTTLS. The socket stays open when the server closes its side. */
export async function requestTls(address: ListenAddress): Promise<Socket> {
  const client = await RawClient.connect(address);
  client.socket.allowHalfOpen = true;
  client.send(Buffer.concat([encodeClientFlags(3), encodeOption(OPTION.STARTTLS)]));
  await client.read(SIZE.GREETING + SIZE.OPTION_REPLY);
  return client.socket.removeAllListeners('data');
}

/** Returns a function that starts a server with one client. Both are closed after the test. */
export function useTlsListener(): (
  tls: TlsTerminator,
  timeoutMs: number,
) => Promise<TlsTestClient> {
  const started: TlsTestClient[] = [];
  afterEach(async () => {
    for (const { socket, server } of started.splice(0)) {
      socket.destroy();
      await server.close();
    }
  });
  return async (tls, handshakeTimeoutMs) => {
    const refusals: string[] = [];
    const log = {
      ...SILENT_LOG,
      warn: (fields: object) => refusals.push((fields as { why: string }).why),
    };
    const policy = new AccessPolicy(TLS_MODE.FORCED);
    const server = new NbdServer({
      ...NO_STORES,
      exports: new ExportTable(),
      loop: createNodeLoop(),
      tls,
      policy,
      log,
    });
    server.setLimits({ ...DEFAULT_SERVER_LIMITS, handshakeTimeoutMs });
    const socket = await requestTls(
      await server.listen({ kind: 'tcp', host: '127.0.0.1', port: 0 }),
    );
    const [connection] = (server as unknown as { connections: [NodeConnection] }).connections;
    const client = { socket, server, connection, refusals };
    started.push(client);
    return client;
  };
}
