import { ERRNO } from '../../base/errno.ts';
import { isNoRoom } from '../../block/limits.ts';
import type { Leg } from '../legs/leg.ts';
import { lose } from '../io/writeback-errors.ts';
import type { Mirror } from '../state.ts';

/**
 * No member took what was written to these legs, so it is nobody's fault. An errno may be that of a
 * sync (D8), but for lack of room: that is about this write alone. Returns one of them.
 */
export function notTaken(set: Mirror, legs: readonly Leg[], errnos: readonly number[]): number {
  const isSuspect = (errno: number, i: number): boolean =>
    errno !== ERRNO.OK && !isNoRoom(legs[i]?.device?.limits, errno);
  const errno = errnos.find(isSuspect);
  // Without any leg nothing was tried.
  if (errno === undefined) return errnos.find((each) => each !== ERRNO.OK) ?? ERRNO.EIO;
  for (const [i, leg] of legs.entries()) {
    if (isSuspect(errnos[i] ?? ERRNO.OK, i)) set.legErrors.distrust(leg);
  }
  lose(set, errno);
  return errno;
}
