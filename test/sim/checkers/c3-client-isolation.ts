/*
 * Simulator checker for invariant C3: a misbehaving NBD client (clients/rogue.ts) must neither
 * delay the other clients without bound nor cause them to be disconnected.
 */

import { fail, type Checker } from './checker.ts';

/**
 * Each stalled leg may delay a request by this multiple of the mirror's I/O timeout for a leg, as
 * in i14-bounded-wait.ts.
 */
const TIMEOUT_FACTOR = 1.25;
/**
 * Allows for normal I/O latency, and for a misbehaving client that holds buffers until the daemon
 * disconnects it.
 */
const SLACK_MS = 60_000;

/**
 * Checks the latency of each request of a well-behaved client. The check is skipped if the run has
 * no NBD clients or if all legs can stall. It is also skipped if the request overlapped a period in
 * which I/O was suspended or no leg was healthy. Data corruption by a misbehaving client is left to
 * the checkers that verify sector contents.
 */
export const clientIsolationChecker: Checker = {
  name: 'C3',
  description: 'a misbehaving client neither delays nor disconnects other clients',
  onOpDone(sim, op) {
    const { frontend, options } = sim;
    const mayAllStall = options.stallEvery > 0 && options.atlas !== 'anchor';
    if (frontend === null || mayAllStall || op.submitStep <= sim.lastBlockedStep) return;
    const latencyMs = sim.getLatencyMs(op);
    const boundMs = TIMEOUT_FACTOR * options.legTimeoutMs * options.latencyUs.length + SLACK_MS;
    if (latencyMs > boundMs)
      fail(clientIsolationChecker, `${String(op)} took ${latencyMs} ms (limit: ${boundMs} ms)`);
  },
};

/** Reports that the server closed the connection of a well-behaved client. */
export function failUnexpectedDisconnect(link: string, reason: string): never {
  fail(clientIsolationChecker, `${link} was disconnected although it behaved correctly: ${reason}`);
}
