import { ERRNO } from '../../base/errno.ts';
import { isWriteOnlyEnospc } from '../../block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import { handleLostWrites } from './writeback-errors.ts';
import type { Mirror } from '../state.ts';

/** A write that all legs have ended. */
interface CompletedWrite {
  readonly request: DmIoRequest;
  /** Leg of each region of the request. */
  readonly targetLegs: readonly Leg[];
  readonly firstRegion: number;
  readonly lastRegion: number;
}

/**
 * What a write's error bits mean. Returns what the client is told: 0 or an errno.
 *
 * | on a member it   | a leg answered       | then                                                    |
 * |------------------|----------------------|---------------------------------------------------------|
 * | worked           | an error             | the leg is failed, or is filled again if only it can    |
 * |                  |                      | read some region (I10); the client sees success         |
 * | any              | EOPNOTSUPP           | the range is in doubt: some legs did it, some did not   |
 * | is not supported | EOPNOTSUPP only      | EOPNOTSUPP; no leg changed, none is marked              |
 * | is not supported | an error             | the leg is failed: the member holds all but the range   |
 * | failed on all    | errors               | no leg is failed (the last copy never is); the range is |
 * |                  |                      | in doubt, and the client sees the error                 |
 * | failed on all    | errors, one with FUA | and what was not flushed yet may be lost (writeback-errors.ts),   |
 * |                  | not for lack of room | for the error may be that of a sync                     |
 *
 * A member that does not know the operation was given nothing, so it has lost nothing either, whatever
 * the FUA of the others has come to. EOPNOTSUPP of a WRITE_ZEROES goes up even when some leg did it: the
 * caller writes zeros instead, to all legs alike. A DISCARD is a hint, there the client sees success.
 */
export function handleWriteErrors(mirror: Mirror, write: CompletedWrite): number {
  const { request } = write;
  // Some member did it, or does not know it: it holds what it held.
  let hasIntactInSyncLeg = false;
  let unsupportedCount = 0;
  for (let i = 0; i < request.regionCount; i += 1) {
    const failed = request.errorBits.test(i);
    const isUnsupported = failed && request.regions[i]?.error === ERRNO.EOPNOTSUPP;
    if (isUnsupported) unsupportedCount += 1;
    const isIntact = !failed || isUnsupported;
    if (isIntact && write.targetLegs[i]?.state === 'in-sync') hasIntactInSyncLeg = true;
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

function handlePartialFailure(mirror: Mirror, write: CompletedWrite): void {
  const { request } = write;
  const regions = { first: write.firstRegion, last: write.lastRegion };
  for (let i = 0; i < request.regionCount; i += 1) {
    const leg = write.targetLegs[i];
    const errno = request.regions[i]?.error ?? ERRNO.EIO;
    if (leg === undefined || !request.errorBits.test(i) || errno === ERRNO.EOPNOTSUPP) continue;
    leg.outOfSync.setRange(regions.first, regions.last);
    const isTimeout = errno === ERRNO.ETIMEDOUT;
    if (leg.isActive) {
      const kind = isTimeout ? 'timeout' : 'write';
      const mayBeFlushError = (request.flags & REQ_FLAG.FUA) !== 0;
      mirror.legErrors.handleWriteError(leg, { kind, errno, mayBeFlushError, regions });
    } else if (!isTimeout) leg.recordError('write', errno);
  }
}

/** Every member failed: the range may hold anything on any of them, and the client will be told so. */
function handleTotalFailure(mirror: Mirror, write: CompletedWrite): void {
  const { request } = write;
  const isOutOfSpace = failedOnlyForNoSpace(request, write.targetLegs);
  mirror.markBroken(isOutOfSpace);
  for (let i = 0; i < request.regionCount; i += 1) {
    if (!request.errorBits.test(i)) continue;
    write.targetLegs[i]?.recordError('write', request.regions[i]?.error ?? ERRNO.EIO);
  }
  mirror.markInconsistent(write.firstRegion, write.lastRegion);
  // The error may be that of a sync, and then it is not only about this range (D8).
  if ((request.flags & REQ_FLAG.FUA) !== 0 && !isOutOfSpace) {
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = write.targetLegs[i];
      if (leg !== undefined && request.errorBits.test(i))
        mirror.legErrors.markUnflushedOutOfSync(leg);
    }
    handleLostWrites(mirror, getInSyncLegErrno(write));
  }
  mirror.resync.kick();
}

/** Whoever of these legs has failed its region of the request had no room for it. */
export function failedOnlyForNoSpace(request: DmIoRequest, legs: readonly Leg[]): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    const errno = request.regions[i]?.error ?? ERRNO.EIO;
    if (request.errorBits.test(i) && !isWriteOnlyEnospc(legs[i]?.device?.limits, errno))
      return false;
  }
  return true;
}

/** Some leg does not know the operation. */
export function isUnsupportedByAnyLeg(request: DmIoRequest): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    if (request.errorBits.test(i) && request.regions[i]?.error === ERRNO.EOPNOTSUPP) return true;
  }
  return false;
}

/** The leg has refused a WRITE_ZEROES, and lost nothing by it: zeros as bytes may do. */
export function canRetryAsPlainWrite(leg: Leg, errno: number): boolean {
  return errno === ERRNO.EOPNOTSUPP || isWriteOnlyEnospc(leg.device?.limits, errno);
}

function getInSyncLegErrno(write: CompletedWrite): number {
  for (let i = 0; i < write.request.regionCount; i += 1) {
    if (!write.request.errorBits.test(i)) continue;
    if (write.targetLegs[i]?.state === 'in-sync') {
      return write.request.regions[i]?.error ?? ERRNO.EIO;
    }
  }
  return ERRNO.EIO;
}
