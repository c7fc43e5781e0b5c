import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { fail, type Checker } from './checker.ts';

export const memoryChecker: Checker = {
  name: 'memory',
  description: 'memory of a request is left alone from its end on, or it is no answer',
  onOpDone(sim, op) {
    const isSuccessfulRead = op.op === REQ_OP.READ && op.error === ERRNO.OK;
    if (isSuccessfulRead && op.isBufferReferenced)
      fail(memoryChecker, `${String(op)}: its answer may still change`);
    for (const op of sim.poisonedOps) {
      if (!op.isStillPoisoned()) fail(memoryChecker, `${String(op)}: written to after its end`);
    }
  },
};
