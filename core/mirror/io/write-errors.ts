import { ERRNO } from '../../base/errno.ts';
import { isNoRoom } from '../../block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import { lose } from './writeback-errors.ts';
import type { Mirror } from '../state.ts';

/** A write that all legs have ended. */
interface SentWrite {
  readonly request: DmIoRequest;
  /** Leg of each region of the request. */
  readonly legOfRegion: readonly Leg[];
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
export function settleWriteErrors(set: Mirror, write: SentWrite): number {
  const { request } = write;
  // Some member did it, or does not know it: it holds what it held.
  let memberIsWhole = false;
  let unsupported = 0;
  for (let i = 0; i < request.regionCount; i += 1) {
    const failed = request.errorBits.test(i);
    const isUnsupported = failed && request.regions[i]?.error === ERRNO.EOPNOTSUPP;
    if (isUnsupported) unsupported += 1;
    const isWhole = !failed || isUnsupported;
    if (isWhole && write.legOfRegion[i]?.state === 'in-sync') memberIsWhole = true;
  }
  if (unsupported === request.regionCount) return ERRNO.EOPNOTSUPP;
  const errno = errnoOfMember(write);
  if (memberIsWhole) failWriters(set, write);
  else failNobody(set, write);
  if (unsupported > 0) {
    set.putInDoubt(write.firstRegion, write.lastRegion);
    set.resync.kick();
    return request.op === REQ_OP.DISCARD ? 0 : ERRNO.EOPNOTSUPP;
  }
  return memberIsWhole ? 0 : errno;
}

function failWriters(set: Mirror, write: SentWrite): void {
  const { request } = write;
  const regions = { first: write.firstRegion, last: write.lastRegion };
  for (let i = 0; i < request.regionCount; i += 1) {
    const leg = write.legOfRegion[i];
    const errno = request.regions[i]?.error ?? ERRNO.EIO;
    if (leg === undefined || !request.errorBits.test(i) || errno === ERRNO.EOPNOTSUPP) continue;
    leg.outOfSync.setRange(regions.first, regions.last);
    const isTimeOut = errno === ERRNO.ETIMEDOUT;
    if (leg.isActive) {
      const kind = isTimeOut ? 'timeout' : 'write';
      const isSync = (request.flags & REQ_FLAG.FUA) !== 0;
      set.legErrors.failWriter(leg, { kind, errno, isSync, regions });
    } else if (!isTimeOut) leg.noteError('write', errno);
  }
}

/** Every member failed: the range may hold anything on any of them, and the client will be told so. */
function failNobody(set: Mirror, write: SentWrite): void {
  const { request } = write;
  const isFull = isForLackOfRoom(request, write.legOfRegion);
  set.noteBroken(isFull);
  for (let i = 0; i < request.regionCount; i += 1) {
    if (!request.errorBits.test(i)) continue;
    write.legOfRegion[i]?.noteError('write', request.regions[i]?.error ?? ERRNO.EIO);
  }
  set.putInDoubt(write.firstRegion, write.lastRegion);
  // The error may be that of a sync, and then it is not only about this range (D8).
  if ((request.flags & REQ_FLAG.FUA) !== 0 && !isFull) {
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = write.legOfRegion[i];
      if (leg !== undefined && request.errorBits.test(i)) set.legErrors.distrust(leg);
    }
    lose(set, errnoOfMember(write));
  }
  set.resync.kick();
}

/** Whoever of these legs has failed its region of the request had no room for it. */
export function isForLackOfRoom(request: DmIoRequest, legs: readonly Leg[]): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    const errno = request.regions[i]?.error ?? ERRNO.EIO;
    if (request.errorBits.test(i) && !isNoRoom(legs[i]?.device?.limits, errno)) return false;
  }
  return true;
}

/** Some leg does not know the operation. */
export function isUnsupportedBySome(request: DmIoRequest): boolean {
  for (let i = 0; i < request.regionCount; i += 1) {
    if (request.errorBits.test(i) && request.regions[i]?.error === ERRNO.EOPNOTSUPP) return true;
  }
  return false;
}

/** The leg has refused a WRITE_ZEROES, and lost nothing by it: zeros as bytes may do. */
export function mayTakeBytes(leg: Leg, errno: number): boolean {
  return errno === ERRNO.EOPNOTSUPP || isNoRoom(leg.device?.limits, errno);
}

function errnoOfMember(write: SentWrite): number {
  for (let i = 0; i < write.request.regionCount; i += 1) {
    if (!write.request.errorBits.test(i)) continue;
    if (write.legOfRegion[i]?.state === 'in-sync') {
      return write.request.regions[i]?.error ?? ERRNO.EIO;
    }
  }
  return ERRNO.EIO;
}
