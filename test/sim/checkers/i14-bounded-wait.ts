/*
 * Simulator checker for invariant I14: while one leg works, each stalled leg delays a client
 * request by at most about one leg timeout, which is how long the mirror waits for I/O on a leg.
 * The check applies only to runs that stall legs and keep one leg free of faults.
 */

import { fail, type Checker } from './checker.ts';

/**
 * The mirror may notice an expired timeout late, by up to 1/8 of the timeout. The other 1/8 allows
 * for handling the timeout.
 */
const TIMEOUT_FACTOR = 1.25;
/**
 * Allows for queueing, resync copies, superblock updates and the latency of healthy legs. All of
 * these together take much less time than an injected stall.
 */
const SLACK_MS = 15_000;

export const boundedWaitChecker: Checker = {
  name: 'I14',
  description:
    'while one leg works, a request takes at most one timeout per leg plus a superblock update',
  onOpDone(sim, op) {
    const { legTimeoutMs, latencyUs, stallEvery, atlas, remote } = sim.options;
    // The bound relies on the anchor, which is the leg that gets no injected disk faults. The bound
    // does not apply if the anchor was unavailable, or I/O was suspended, during the request.
    // `latencyUs` has one entry per leg, so its length is the number of legs.
    if (stallEvery === 0 || atlas !== 'anchor' || op.submitStep <= sim.lastBlockedStep) return;
    const maxTimeoutMs = Math.max(legTimeoutMs, remote?.timeoutMs ?? 0);
    const boundMs = TIMEOUT_FACTOR * maxTimeoutMs * latencyUs.length + SLACK_MS;
    const latencyMs = sim.getLatencyMs(op);
    if (latencyMs > boundMs)
      fail(boundedWaitChecker, `${String(op)} took ${latencyMs} ms (limit: ${boundMs} ms)`);
  },
};
