/*
 * Feeds the results of simulated client requests into the reference model (model.ts), which tracks
 * the values that each sector may hold.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { ClientOp } from './client-op.ts';
import type { Simulation } from '../harness/simulation.ts';

/**
 * Updates the model for a completed request. For a successful read, also stores the model's verdict
 * on each sector in `op.verdicts`. A failed read changes nothing. After a failed flush, the model
 * allows unflushed writes to be lost. After a failed write, it allows both the old and the new
 * data, and likewise after any DISCARD, because a DISCARD may leave the data unchanged.
 */
export function updateModel(sim: Simulation, op: ClientOp): void {
  const { model, step } = sim;
  if (op.op === REQ_OP.READ) {
    if (op.error !== ERRNO.OK) return;
    op.forEachReadSector((sector, value) => {
      op.verdicts.push(model.observeRead(sector, value, op.submitStep, step));
    });
  } else if (op.op === REQ_OP.FLUSH) {
    if (op.error === ERRNO.OK) model.onFlushed(op.submitStep, sim.getOldestSubmitStep());
    else model.onFlushFailed(step);
  } else {
    const isAcknowledged = op.error === ERRNO.OK && op.op !== REQ_OP.DISCARD;
    const isFua = (op.flags & REQ_FLAG.FUA) !== 0;
    for (const [i, entry] of op.entries.entries()) {
      if (isAcknowledged) model.acknowledgeWrite(op.sector + i, entry, op.submitStep, step, isFua);
      else model.markIndeterminate(entry, step);
    }
  }
}
