/*
 * Simulator checker for invariant C1: the NBD server answers every request on a live connection
 * exactly once, with a well-formed reply. A link is the client's end of one simulated connection.
 * The simulation is idle when no I/O is in flight and only timers are pending.
 */

import { fail, type Checker } from './checker.ts';

/**
 * Checks that no request is unanswered when the simulation is idle. clients/reply-checker.ts checks
 * each reply as it arrives.
 */
export const answeredOnceChecker: Checker = {
  name: 'C1',
  description:
    'every request on a live connection gets exactly one reply, with the right cookie, format and length',
  onIdle(sim) {
    for (const link of sim.frontend?.links ?? []) {
      const [request] = link.unanswered;
      if (request !== undefined)
        fail(answeredOnceChecker, `${link.name}: ${request} was never answered`);
    }
  },
};

/** Reports a malformed or unexpected reply on the named connection as a violation of C1. */
export function failBadReply(link: string, message: string): never {
  fail(answeredOnceChecker, `${link}: ${message}`);
}
