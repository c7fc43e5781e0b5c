/**
 * Decides how long a file or disk keeps failing FLUSH and FUA after one of its syncs (fdatasync or
 * equivalent) has failed.
 *
 * When writeback fails, Linux drops the dirty pages, reports the error once to each open file
 * description, and lets the next sync succeed (invariant D8). A sender that does not know which
 * writes were lost must never see that success, so the error is latched: later syncs keep failing.
 * A RAID 1 mirror can recover, because it rewrites or resyncs everything that was unflushed and
 * reports the loss to its own clients. The mirror declares this by setting `REQ_FLAG.CLEAR_ERROR`
 * on its bios.
 *
 * The latch applies to every FLUSH, every FUA write and every bio with CLEAR_ERROR. It stays set
 * until the error has been delivered to a bio with CLEAR_ERROR. Such bios are held until two
 * conditions are met, and then they all fail together:
 *
 * 1. No FLUSH or FUA write is in flight. Otherwise a FUA write whose pages were dropped could sync
 *    after the latch has been cleared, and succeed.
 * 2. Every file description has consumed the kernel's error. Otherwise a rarely used description
 *    would report the same failure again hours later, when the disk is healthy.
 */
import { ERRNO, toSyncError } from '../base/errno.ts';
import { Ring } from '../base/ring.ts';
import type { Bio } from './bio.ts';
import { isWriteOp, REQ_FLAG, REQ_OP } from './op.ts';

export interface LatchedDevice {
  /**
   * Syncs each file description once, ignores the results, and then calls `done`. No other sync
   * runs meanwhile.
   */
  consumeKernelErrors(done: () => void): void;
  /** Completes the bio with `errno`, without consulting the latch again. */
  completeBio(bio: Bio, errno: number): void;
}

/**
 * Holds the sync error of one device. The device passes every bio through `admit` on submission and
 * through `end` on completion.
 */
export class SyncErrorLatch {
  private readonly device: LatchedDevice;
  private readonly held = new Ring<Bio>(16);
  private state: 'clear' | 'set' | 'clearing' = 'clear';
  /** Counts the bios that the latch applies to, between `admit` and `end`. */
  private inFlight = 0;
  /** The error of the sync that set the latch, in the form of `toSyncError`. */
  private error: number = ERRNO.EIO;

  constructor(device: LatchedDevice) {
    this.device = device;
  }

  /**
   * True from a failed sync until the latch has been cleared, including while the kernel's errors
   * are being consumed.
   */
  get isSet(): boolean {
    return this.state !== 'clear';
  }

  /**
   * Records that a sync has failed with `errno`. Call this before ending the bios that waited for
   * the sync, which may then be ended with 0.
   */
  set(errno: number): void {
    if (this.state !== 'clear') return;
    this.state = 'set';
    this.error = toSyncError(errno);
  }

  /**
   * Counts a submitted bio as in flight if the latch applies to the bio. Returns false if the latch
   * applies and is set. The device must then pass the bio to `end` at once, without any I/O.
   */
  admit(bio: Bio): boolean {
    if (!appliesTo(bio)) return true;
    this.inFlight += 1;
    return !this.isSet;
  }

  /**
   * Completes a bio that was passed to `admit`, where `errno` is the result of the I/O or 0.
   *
   * - If the latch is clear or does not apply, the bio completes with `errno`.
   * - Otherwise, a bio without CLEAR_ERROR fails with `errno`, or with the latched error if
   *   `errno` is 0.
   * - A bio with CLEAR_ERROR is held, and fails with the latched error when the latch is cleared.
   *
   * If bios are held and this was the last bio in flight that the latch applies to, the device is
   * asked to consume the kernel's errors, after which the latch is cleared.
   */
  end(bio: Bio, errno: number): void {
    const applies = appliesTo(bio);
    if (applies) this.inFlight -= 1;
    if (!applies || !this.isSet) {
      this.device.completeBio(bio, errno);
      return;
    }
    if (clearsError(bio)) this.held.push(bio);
    else this.device.completeBio(bio, errno === ERRNO.OK ? this.error : errno);
    if (this.state === 'set' && this.inFlight === 0 && this.held.length > 0) {
      this.state = 'clearing';
      this.device.consumeKernelErrors(this.clear);
    }
  }

  private readonly clear = (): void => {
    this.state = 'clear';
    for (let bio = this.held.shift(); bio !== undefined; bio = this.held.shift()) {
      this.device.completeBio(bio, this.error);
    }
  };
}

export function needsSync({ op, flags }: Bio): boolean {
  return op === REQ_OP.FLUSH || (isWriteOp(op) && (flags & REQ_FLAG.FUA) !== 0);
}

function clearsError(bio: Bio): boolean {
  return (bio.flags & REQ_FLAG.CLEAR_ERROR) !== 0;
}

function appliesTo(bio: Bio): boolean {
  return needsSync(bio) || clearsError(bio);
}
