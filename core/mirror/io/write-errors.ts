/*
 * Decides what happens when a write to a RAID 1 mirror fails on some or all legs.
 *
 * A write is one dm-io request. For each leg, the request has an error bit and an entry in
 * `request.regions` (dm-io's name for a destination). In contrast, `firstRegion` and `lastRegion`
 * refer to the mirror's regions, the ranges that its bitmaps track.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { isEnospcWithoutLoss } from '../../block/limits.ts';
import { isDeclined, REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import { handleLostWrites } from '../writeback-errors.ts';
import type { WriteContext } from '../state.ts';

interface CompletedWrite {
  readonly request: DmIoRequest;
  readonly targetLegs: readonly Leg[];
  readonly firstRegion: number;
  readonly lastRegion: number;
}

/**
 * Updates the leg states and bitmaps for a write with errors, and returns the result for the
 * client: 0 or an errno. EOPNOTSUPP below means that a leg has declined a DISCARD or WRITE_ZEROES (`isDeclined`).
 *
 * - If every leg returned EOPNOTSUPP, no data has changed, and the client receives EOPNOTSUPP.
 * - If an in-sync leg is intact, the legs with errors other than EOPNOTSUPP are marked as failed
 *   and, unless the last case applies, the client sees success. A failing leg with the only
 *   readable copy of some region is kept and resynced instead (invariant I10). A leg is intact if
 *   it completed the write or returned EOPNOTSUPP, which changes no data.
 * - If the write failed on every in-sync leg, no leg is marked as failed, because the last copy
 *   must stay. The range becomes inconsistent and the client receives the error.
 * - If only some legs returned EOPNOTSUPP, the range also becomes inconsistent, and the result
 *   depends on the operation instead. WRITE_ZEROES returns EOPNOTSUPP, so that the caller writes
 *   explicit zeros to all legs. DISCARD succeeds, because it is only a hint.
 */
export function handleWriteErrors(mirror: WriteContext, write: CompletedWrite): number {
  const { request } = write;
  // True if some in-sync leg either completed the write or rejected it as unsupported.
  let hasIntactInSyncLeg = false;
  let unsupportedCount = 0;
  for (let i = 0; i < request.regionCount; i += 1) {
    const failed = request.errorBits.test(i);
    const isUnsupported = failed && isDeclined(request.op, getItem(request.regions, i).error);
    if (isUnsupported) unsupportedCount += 1;
    const isIntact = !failed || isUnsupported;
    if (isIntact && getItem(write.targetLegs, i).state === 'in-sync') hasIntactInSyncLeg = true;
  }
  if (unsupportedCount === request.regionCount) return ERRNO.EOPNOTSUPP;
  const errno = getInSyncLegErrno(write);
  if (hasIntactInSyncLeg) handlePartialFailure(mirror, write);
  else handleTotalFailure(mirror, write);
  if (unsupportedCount > 0) {
    mirror.markInconsistent(write.firstRegion, write.lastRegion);
    mirror.resync.kick();
    return request.op === REQ_OP.DISCARD ? 0 : ERRNO.EOPNOTSUPP;
  }
  return hasIntactInSyncLeg ? 0 : errno;
}

function handlePartialFailure(mirror: WriteContext, write: CompletedWrite): void {
  const { request } = write;
  const regions = { first: write.firstRegion, last: write.lastRegion };
  for (let i = 0; i < request.regionCount; i += 1) {
    const leg = getItem(write.targetLegs, i);
    const errno = getItem(request.regions, i).error;
    if (!request.errorBits.test(i) || isDeclined(request.op, errno)) continue;
    mirror.regionStates.onWriteMissed(leg, regions.first, regions.last);
    const isTimeout = errno === ERRNO.TIMED_OUT;
    if (leg.isActive) {
      const kind = isTimeout ? 'timeout' : 'write';
      const mayBeFlushError = (request.flags & REQ_FLAG.FUA) !== 0;
      mirror.legErrors.handleWriteError(leg, { kind, errno, mayBeFlushError, regions });
    } else if (!isTimeout) leg.health.recordError('write', errno);
    assert(
      !leg.canRead(regions.first, regions.last),
      'I8: a leg that failed a write counts as current',
    );
  }
}

function handleTotalFailure(mirror: WriteContext, write: CompletedWrite): void {
  const { request } = write;
  const isOutOfSpace = failedOnlyForNoSpace(request, write.targetLegs);
  mirror.markBroken(getInSyncLegErrno(write) === ERRNO.ENOSPC);
  for (let i = 0; i < request.regionCount; i += 1) {
    if (!request.errorBits.test(i)) continue;
    getItem(write.targetLegs, i).health.recordError('write', getItem(request.regions, i).error);
  }
  mirror.markInconsistent(write.firstRegion, write.lastRegion);
  // If the failed write had FUA, treat all unflushed writes as lost, because the error may come
  // from the write's flush (invariant D8, ../writeback-errors.ts). The exception is ENOSPC, which
  // affects only this write.
  if ((request.flags & REQ_FLAG.FUA) !== 0 && !isOutOfSpace) {
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = getItem(write.targetLegs, i);
      if (request.errorBits.test(i)) mirror.legErrors.markUnflushedOutOfSync(leg);
    }
    handleLostWrites(mirror, getInSyncLegErrno(write));
  }
  mirror.resync.kick();
}

/**
 * Returns true if every error of the request is an ENOSPC that cannot have affected earlier writes.
 * `legs` holds the leg for each entry of `request.regions`.
 */
function failedOnlyForNoSpace(request: DmIoRequest, legs: readonly Leg[]): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    const errno = getItem(request.regions, i).error;
    if (request.errorBits.test(i) && !isEnospcWithoutLoss(getItem(legs, i).device?.limits, errno))
      return false;
  }
  return true;
}

/** Returns true if at least one leg has declined the request. */
export function isUnsupportedByAnyLeg(request: DmIoRequest): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    if (request.errorBits.test(i) && isDeclined(request.op, getItem(request.regions, i).error))
      return true;
  }
  return false;
}

function getInSyncLegErrno(write: CompletedWrite): number {
  for (let i = 0; i < write.request.regionCount; i += 1) {
    if (!write.request.errorBits.test(i)) continue;
    if (getItem(write.targetLegs, i).state === 'in-sync') {
      return getItem(write.request.regions, i).error;
    }
  }
  return ERRNO.EIO;
}
