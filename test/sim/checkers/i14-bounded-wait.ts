import { fail, type Checker } from './checker.ts';

/** A look at what is under way comes an eighth of a time-out late at most; the rest is work. */
const TIMEOUT_FACTOR = 1.25;
/** Queues, copies, the record, what a healthy leg takes: all of it is far below how long a leg is stuck. */
const SLACK_MS = 15_000;

export const boundedWaitChecker: Checker = {
  name: 'I14',
  description:
    'with legs stuck, every client request ends within a time-out each and the time of a record, while a good leg is left',
  onOpDone(sim, op) {
    const { legTimeoutMs, latencyUs, stallEvery, atlas, remote } = sim.options;
    // Where the good leg is away, or all are held, nobody can answer.
    if (stallEvery === 0 || atlas !== 'anchor' || op.submitStep <= sim.lastBlockedStep) return;
    const maxTimeoutMs = Math.max(legTimeoutMs, remote?.timeoutMs ?? 0);
    const boundMs = TIMEOUT_FACTOR * maxTimeoutMs * latencyUs.length + SLACK_MS;
    const latencyMs = sim.getLatencyMs(op);
    if (latencyMs > boundMs)
      fail(boundedWaitChecker, `${String(op)} took ${latencyMs} ms of ${boundMs}`);
  },
};
