/*
 * Simulator checker for invariant C4: the NBD server leaks nothing, even if connections end with
 * requests in flight. The arena is the server's pool of request buffers.
 */

import { fail, type Checker } from './checker.ts';

/** Checks that all of the server's resource counters are zero when the simulation is idle. */
export const noLeaksChecker: Checker = {
  name: 'C4',
  description:
    'what was under way when its connection ended ends too, and at idle all memory of requests is back',
  onIdle(sim) {
    const host = sim.frontend?.host ?? null;
    if (host === null) return;
    const { arena, target, connections } = host;
    const inUse: Readonly<Record<string, number>> = {
      'bytes of the arena': arena.usedBytes,
      'waits for the arena': arena.waiters,
      'claims of writes': target.writeLock.length,
      'requests at the device': target.requestsInFlight,
      'requests of connections': [...connections].reduce(
        (sum, { session }) => sum + (session?.requestsInUse ?? 0),
        0,
      ),
      'connections that are gone': [...connections].filter(({ isClosed }) => isClosed).length,
      'connections nobody has': target.connections - [...connections].filter(hasSession).length,
    };
    for (const [resource, count] of Object.entries(inUse)) {
      if (count !== 0) fail(noLeaksChecker, `${count} ${resource} at idle`);
    }
  },
};

function hasSession({ session }: { readonly session: unknown }): boolean {
  return session !== null;
}
