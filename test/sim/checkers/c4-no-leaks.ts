/*
 * Simulator checker for invariant C4: the NBD server leaks nothing, even if connections end with
 * requests in flight. The arena is the server's pool of request buffers. A session is the server's
 * state for one connection after the handshake. The simulation is idle when no I/O is in flight and
 * only timers are pending.
 */

import { fail, type Checker } from './checker.ts';

/** Checks that all of the server's resource counters are zero when the simulation is idle. */
export const noLeaksChecker: Checker = {
  name: 'C4',
  description: 'the requests of a closed connection complete, and an idle server holds no buffers',
  onIdle(sim) {
    const host = sim.frontend?.host ?? null;
    if (host === null) return;
    const { arena, target, connections } = host;
    const inUse: Readonly<Record<string, number>> = {
      'allocated arena bytes': arena.usedBytes,
      'arena waiters': arena.waiters,
      'write range locks': target.writeLock.length,
      'requests in flight': target.requestsInFlight,
      'session requests in use': [...connections].reduce(
        (sum, { session }) => sum + (session?.requestsInUse ?? 0),
        0,
      ),
      'closed connections': [...connections].filter(({ isClosed }) => isClosed).length,
      'connections without a session':
        target.connections - [...connections].filter(hasSession).length,
    };
    for (const [resource, count] of Object.entries(inUse)) {
      if (count !== 0) fail(noLeaksChecker, `${count} ${resource} at idle`);
    }
  },
};

function hasSession({ session }: { readonly session: unknown }): boolean {
  return session !== null;
}
