// Where clients of TLS terminators come in, on loopback. To be called at the top of a test file.
import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';

import { getStreamFds } from '../../../daemon/net/socket-handoff.ts';
import type { TlsAttempt, TlsTerminator } from '../../../daemon/tls/terminator.ts';

interface TlsTestClient {
  /** The client's end, in the clear; it stays open until the client himself closes it. */
  readonly socket: Socket;
  /** What the terminator makes of him. */
  readonly attempt: TlsAttempt;
}

type ConnectTlsClient = (terminator: TlsTerminator, timeoutMs: number) => Promise<TlsTestClient>;

/** Lets clients in until the tests of the file have ended; then the terminators end too. */
export function useTlsListener(terminators: readonly TlsTerminator[]): ConnectTlsClient {
  const listener = createServer({ pauseOnConnect: true });
  beforeAll(async () => {
    listener.listen(0, '127.0.0.1');
    await once(listener, 'listening');
  });
  afterAll(async () => {
    listener.close();
    await Promise.all(terminators.map((terminator) => terminator.close()));
  });
  return async (terminator, timeoutMs) => {
    const { port } = listener.address() as AddressInfo;
    const socket = connect({ host: '127.0.0.1', port, allowHalfOpen: true });
    socket.on('error', () => undefined);
    const [accepted] = (await once(listener, 'connection')) as [Socket];
    const fd = getStreamFds(accepted, accepted)?.input ?? -1;
    const attempt = terminator.start(fd, new Uint8Array(), timeoutMs);
    accepted.destroy();
    return { socket, attempt };
  };
}
