/**
 * Decides how long a file or disk keeps failing FLUSH and FUA after one of its syncs has failed.
 *
 * When writeback fails, Linux drops the dirty pages, reports the error once to each open file description, and lets
 * the next sync succeed (invariant D8). A sender that does not know which writes were lost must never see that
 * success, so the error is latched. A mirror does know: it rewrites or resyncs everything that was unflushed and
 * reports the loss to its own clients. It says so with `REQ_FLAG.CLEAR_ERROR`.
 *
 * The rule: the latch stays set until the error has been delivered to a bio with CLEAR_ERROR. Such bios are held
 * until two conditions are met, and then they all fail together:
 *
 * 1. No FLUSH or FUA write is in flight. Otherwise a FUA write whose pages were dropped could sync after the latch
 *    has been cleared, and succeed.
 * 2. Every file description has consumed the kernel's error. Otherwise a rarely used description would report the
 *    same failure again hours later, on a healthy leg.
 */
import { ERRNO } from '../base/errno.ts';
import { Ring } from '../base/ring.ts';
import type { Bio } from './bio.ts';
import { isWriteOp, REQ_FLAG, REQ_OP } from './op.ts';

/** The device that a latch belongs to. */
export interface LatchedDevice {
  /** Syncs each file description once and ignores the results. No other sync runs meanwhile. */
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

  constructor(device: LatchedDevice) {
    this.device = device;
  }

  get isSet(): boolean {
    return this.state !== 'clear';
  }

  /** Records that a sync has failed. Call this before ending the bios that waited for the sync. */
  set(): void {
    if (this.state === 'clear') this.state = 'set';
  }

  /** Registers a submitted bio. Returns false if the device must `end` the bio at once, without any I/O. */
  admit(bio: Bio): boolean {
    if (!appliesTo(bio)) return true;
    this.inFlight += 1;
    return !this.isSet;
  }

  /** Completes a bio that was passed to `admit`: with `errno`, or with EIO if the latch is set and applies. */
  end(bio: Bio, errno: number): void {
    const applies = appliesTo(bio);
    if (applies) this.inFlight -= 1;
    if (!applies || !this.isSet) {
      this.device.completeBio(bio, errno);
      return;
    }
    if (clearsError(bio)) this.held.push(bio);
    else this.device.completeBio(bio, errno === ERRNO.OK ? ERRNO.EIO : errno);
    if (this.state === 'set' && this.inFlight === 0 && this.held.length > 0) {
      this.state = 'clearing';
      this.device.consumeKernelErrors(this.clear);
    }
  }

  /** Always reports EIO, because ENOSPC or EOPNOTSUPP would tell the sender that no earlier write was lost. */
  private readonly clear = (): void => {
    this.state = 'clear';
    for (let bio = this.held.shift(); bio !== undefined; bio = this.held.shift()) {
      this.device.completeBio(bio, ERRNO.EIO);
    }
  };
}

/** Returns true for a FLUSH and for a write with FUA. */
export function needsSync({ op, flags }: Bio): boolean {
  return op === REQ_OP.FLUSH || (isWriteOp(op) && (flags & REQ_FLAG.FUA) !== 0);
}

function clearsError(bio: Bio): boolean {
  return (bio.flags & REQ_FLAG.CLEAR_ERROR) !== 0;
}

function appliesTo(bio: Bio): boolean {
  return needsSync(bio) || clearsError(bio);
}
