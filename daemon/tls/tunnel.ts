/** The control thread's end of the tunnels in which remote legs speak TLS. */
import type { Fate, ToTunnel } from './messages.ts';
import type { ServerTrust } from './client-config.ts';
import { TlsThread, type Attempt } from './thread.ts';

export type { Fate } from './messages.ts';

/** A server behind TLS: the descriptor of its plain bytes, and how its own socket will have ended. */
export interface Tunnel {
  readonly fd: number;
  readonly fate: Promise<Fate>;
}

export type TunnelAttempt = Attempt<Tunnel>;

/** One for all legs of the process. */
const thread: TlsThread<ToTunnel, null, Tunnel> = new TlsThread(
  new URL('./tunnel-main.js', import.meta.url),
  { greeting: () => [], secured: (id, fd) => ({ fd, fate: thread.fateOf(id) }) },
);

/** `fd` is duplicated before this returns, and stays the caller's to close. */
export function startTunnel(fd: number, trust: ServerTrust): TunnelAttempt {
  return thread.attempt(fd, (ends) => ({ kind: 'server', ...ends, trust }));
}
