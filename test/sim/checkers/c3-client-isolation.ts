import { fail, type Checker } from './checker.ts';

/** As I14's, for each leg. */
const TIMEOUT_FACTOR = 1.25;
/** What healthy parts take all together, and one who holds memory up until the daemon drops him. */
const SLACK_MS = 60_000;

/**
 * Clients that misbehave come and go in the story (clients/rogue.ts). Whoever does nothing wrong is
 * answered in time whatever they do, and is not hung up on; what they damage is the model's to see.
 */
export const clientIsolationChecker: Checker = {
  name: 'C3',
  description: 'a client that misbehaves neither delays nor ends what another does',
  onOpDone(sim, op) {
    const { frontend, options } = sim;
    const mayAllStall = options.stallEvery > 0 && options.atlas !== 'anchor';
    if (frontend === null || mayAllStall || op.submitStep <= sim.lastBlockedStep) return;
    const latencyMs = sim.getLatencyMs(op);
    const boundMs = TIMEOUT_FACTOR * options.legTimeoutMs * options.latencyUs.length + SLACK_MS;
    if (latencyMs > boundMs)
      fail(clientIsolationChecker, `${String(op)} took ${latencyMs} ms of ${boundMs}`);
  },
};

export function failUnexpectedDisconnect(link: string, reason: string): never {
  fail(clientIsolationChecker, `${link} was hung up on for nothing: ${reason}`);
}
