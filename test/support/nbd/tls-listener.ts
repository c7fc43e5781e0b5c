// A loopback listener for tests of TLS terminators. A terminator takes over an accepted socket,
// performs the server side of the TLS handshake, and then relays the decrypted data.
import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';

import { getStreamFds } from '../../../daemon/net/socket-handoff.ts';
import type { TlsAttempt, TlsTerminator } from '../../../daemon/tls/terminator.ts';

interface TlsTestClient {
  /**
   * The client's TCP socket, without TLS. When the server closes its side, the socket stays open
   * until the test closes it.
   */
  readonly socket: Socket;
  /** The terminator's handshake attempt for this connection. */
  readonly attempt: TlsAttempt;
}

type ConnectTlsClient = (terminator: TlsTerminator, timeoutMs: number) => Promise<TlsTestClient>;

/**
 * Registers hooks that run the listener during the test file and close the terminators afterward.
 * Call this at the top level of the file.
 *
 * Returns a function that opens a TCP connection to the listener and hands the accepted socket to a
 * terminator, which then waits up to `timeoutMs` for the TLS handshake. The test performs the
 * client's side of the handshake.
 */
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
