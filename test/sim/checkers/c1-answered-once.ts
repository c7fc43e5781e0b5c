import { fail, type Checker } from './checker.ts';

/** Held by who reads the replies (clients/reply-checker.ts), at each; and here when nothing is under way. */
export const answeredOnceChecker: Checker = {
  name: 'C1',
  description:
    'every request on a connection that lives is answered exactly once, by its own cookie, in the form agreed, with the bytes it asked for',
  onIdle(sim) {
    for (const link of sim.frontend?.links ?? []) {
      const [request] = link.unanswered;
      if (request !== undefined)
        fail(answeredOnceChecker, `${link.name}: ${request} is never answered`);
    }
  },
};

export function failBadReply(link: string, message: string): never {
  fail(answeredOnceChecker, `${link}: ${message}`);
}
