/*
 * Simulator checker for invariant D8: after a flush has failed on every in-sync leg, each client
 * must receive a writeback error before any of its later FLUSH or FUA requests succeeds.
 *
 * `sim.unreportedErrors` maps each client (origin) that has not yet received the error to the
 * simulation step at which the error occurred. A step is the simulator's unit of logical time. The
 * checker removes a client from that map when a FLUSH or FUA request of the client fails without
 * having been declined.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { isDeclined, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { ClientOp } from '../model/client-op.ts';
import { fail, type Checker } from './checker.ts';

export const writebackErrorChecker: Checker = {
  name: 'D8',
  description:
    'after a flush fails on every in-sync leg, each client receives an error at least once',
  onOpDone(sim, op) {
    if (!isFlushOrFua(op)) return;
    const errorStep = sim.unreportedErrors.get(op.origin);
    if (errorStep === undefined) return;
    // Any error counts as reporting the writeback error to the client. After a declined
    // request, however, the client just falls back to another command.
    if (op.error !== ERRNO.OK && !isDeclined(op.op, op.error))
      sim.unreportedErrors.delete(op.origin);
    // Check only successful requests other than DISCARD. A DISCARD can succeed without reaching the
    // legs, so its success says nothing about durability.
    if (op.error !== ERRNO.OK || op.op === REQ_OP.DISCARD) return;
    // A request submitted after the writeback error may succeed only if the same client has another
    // FLUSH or FUA request in flight, which can still report the error.
    const mayReportError = (other: ClientOp): boolean =>
      other.origin === op.origin && isFlushOrFua(other) && other.op !== REQ_OP.DISCARD;
    if (op.submitStep > errorStep && ![...sim.inFlightOps].some(mayReportError))
      fail(
        writebackErrorChecker,
        `${String(op)} succeeded, but the writeback error of step ${errorStep} was never reported`,
      );
  },
};

/** Returns true for a FLUSH or FUA request. Only these requests report writeback errors. */
export function isFlushOrFua({ op, flags }: ClientOp): boolean {
  return op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
}
