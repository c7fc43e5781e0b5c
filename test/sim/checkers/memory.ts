/*
 * Simulator checker for buffer ownership (invariant D5). A successful read must not return a buffer
 * that a timed-out leg may still write to. The mirror must also not modify a buffer after
 * completing its request. To detect that, the simulator fills (poisons) the buffers of completed
 * requests with a pattern, and this checker verifies that the pattern is intact.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { fail, type Checker } from './checker.ts';

export const memoryChecker: Checker = {
  name: 'memory',
  description: 'the mirror does not modify the buffer of a completed request',
  onOpDone(sim, op) {
    const isSuccessfulRead = op.op === REQ_OP.READ && op.error === ERRNO.OK;
    if (isSuccessfulRead && op.isBufferReferenced)
      fail(memoryChecker, `${String(op)}: the buffer is still pinned, so its data may change`);
    for (const op of sim.poisonedOps) {
      if (!op.isStillPoisoned())
        fail(memoryChecker, `${String(op)}: the buffer was modified after completion`);
    }
  },
};
