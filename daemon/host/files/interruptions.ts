import { ERRNO } from '../../../core/base/errno.ts';

const MAX_INTERRUPTIONS = 100;

/**
 * Decides whether a read, write or fallocate(2) is repeated after an error, for both engines. The number of
 * attempts is limited, because a FUSE server can return EAGAIN forever.
 */
export class Interruptions {
  /** The number of times that the current bio has been interrupted. */
  count = 0;

  reset(): void {
    this.count = 0;
  }

  /** Counts an EINTR or EAGAIN, and returns true if the call should be repeated. */
  mayRetry(errno: number): boolean {
    if (errno !== ERRNO.EINTR && errno !== ERRNO.EAGAIN) return false;
    this.count += 1;
    return this.count <= MAX_INTERRUPTIONS;
  }
}
