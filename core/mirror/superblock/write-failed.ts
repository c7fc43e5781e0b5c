import { ERRNO } from '../../base/errno.ts';
import { isWriteOnlyEnospc } from '../../block/limits.ts';
import type { Leg } from '../legs/leg.ts';
import { handleLostWrites } from '../io/writeback-errors.ts';
import type { Mirror } from '../state.ts';

/**
 * No member took what was written to these legs, so it is nobody's fault. An errno may be that of a
 * sync (D8), but for lack of room: that is about this write alone. Returns one of them.
 */
export function handleMetadataWriteFailure(
  mirror: Mirror,
  legs: readonly Leg[],
  errnos: readonly number[],
): number {
  const mayBeFlushError = (errno: number, i: number): boolean =>
    errno !== ERRNO.OK && !isWriteOnlyEnospc(legs[i]?.device?.limits, errno);
  const errno = errnos.find(mayBeFlushError);
  // Without any leg nothing was tried.
  if (errno === undefined) return errnos.find((legErrno) => legErrno !== ERRNO.OK) ?? ERRNO.EIO;
  for (const [i, leg] of legs.entries()) {
    if (mayBeFlushError(errnos[i] ?? ERRNO.OK, i)) mirror.legErrors.markUnflushedOutOfSync(leg);
  }
  handleLostWrites(mirror, errno);
  return errno;
}
