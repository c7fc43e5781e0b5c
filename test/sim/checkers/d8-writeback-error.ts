import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { ClientOp } from '../model/client-op.ts';
import { fail, type Checker } from './checker.ts';

export const writebackErrorChecker: Checker = {
  name: 'D8',
  description:
    'when a flush has failed on every member, whoever asked for it, each client there is told once at least',
  onOpDone(sim, op) {
    if (!isFlushOrFua(op)) return;
    const errorStep = sim.unreportedErrors.get(op.origin);
    if (errorStep === undefined) return;
    // "Not supported" tells of nothing: he does it another way, and is owed it all the same.
    if (op.error !== ERRNO.OK && op.error !== ERRNO.EOPNOTSUPP)
      sim.unreportedErrors.delete(op.origin);
    // A hint that was done by doing nothing has asked nobody.
    if (op.error !== ERRNO.OK || op.op === REQ_OP.DISCARD) return;
    // Another request of his is under way that may be the one to tell him.
    const mayReportError = (other: ClientOp): boolean =>
      other.origin === op.origin && isFlushOrFua(other) && other.op !== REQ_OP.DISCARD;
    if (op.submitStep > errorStep && ![...sim.inFlightOps].some(mayReportError))
      fail(writebackErrorChecker, `${String(op)} went well, and nobody told of step ${errorStep}`);
  },
};

/** What it ends with says whether all before it is durable. */
export function isFlushOrFua({ op, flags }: ClientOp): boolean {
  return op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
}
