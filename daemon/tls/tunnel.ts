/** The control thread's end of the tunnels in which remote legs speak TLS. */
import type { TlsCloseInfo, ToTunnel } from './messages.ts';
import type { ClientTlsConfig } from './client-config.ts';
import { TlsThread, type HandshakeAttempt } from './thread.ts';

export type { TlsCloseInfo } from './messages.ts';

/** A server behind TLS: the descriptor of its plain bytes, and how its own socket will have ended. */
export interface Tunnel {
  readonly fd: number;
  readonly closed: Promise<TlsCloseInfo>;
}

export type TunnelAttempt = HandshakeAttempt<Tunnel>;

/** One for all legs of the process. */
const thread: TlsThread<ToTunnel, null, Tunnel> = new TlsThread(
  new URL('./tunnel-main.js', import.meta.url),
  { initialMessages: () => [], onSecured: (id, fd) => ({ fd, closed: thread.waitForClose(id) }) },
);

/** `fd` is duplicated before this returns, and stays the caller's to close. */
export function startTunnel(fd: number, trust: ClientTlsConfig): TunnelAttempt {
  return thread.startHandshake(fd, (fds) => ({ kind: 'server', ...fds, trust }));
}
