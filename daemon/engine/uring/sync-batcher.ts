/*
 * Implements FLUSH and FUA for a file or disk on io_uring (engine.ts) by batching bios into
 * fdatasync operations.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Ring as Queue } from '../../../core/base/ring.ts';
import type { Bio } from '../../../core/block/bio.ts';
import type { Completion, Loop } from '../../../core/block/loop.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import type { SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { IORING_FSYNC_DATASYNC, IORING_OP } from '../../host/data-path/abi.ts';
import { RingOp, type IoUring } from './ring.ts';

/** The length of one ranged sync is limited, because the SQE has only 32 bits for it. */
const MAX_RANGE_BYTES = 2 ** 30;
/** Each range costs a cache flush of the disk, so more than this many are replaced by a full sync. */
const MAX_RANGES = 4;

interface Device {
  readonly loop: Loop;
  readonly engine: { readonly ring: IoUring };
  readonly syncError: SyncErrorLatch;
  endBio(bio: Bio, errno: number): void;
}

/**
 * Runs the syncs of one device. One sync serves all FLUSH and FUA bios that are waiting when the
 * sync starts.
 *
 * Linux reports a writeback error once to each open file description. Each running sync therefore
 * has its own description, because otherwise one sync could consume the error and the other would
 * report lost data as durable.
 *
 * A failed sync sets the device's `SyncErrorLatch`, because Linux drops the dirty pages and lets
 * the next sync succeed. While the latch is set, bios fail with EIO. The latch clears once the
 * error has reached a caller that can recover the lost writes, such as a mirror. Just before that,
 * the latch calls `consumeKernelErrors`.
 */
export class SyncBatcher implements Completion {
  private readonly device: Device;
  private readonly syncs: readonly FsyncOp[];
  private readonly waiting = new Queue<Bio>(64);
  /**
   * The sync for writes to metadata and snapshots (REQ_FLAG.META). It covers only their ranges, so
   * that they need not wait minutes for a sync of the whole file. Null if there is no description
   * for this purpose, in which case metadata uses the ordinary syncs.
   */
  private readonly metaSync: FsyncOp | null;
  private readonly metaWaiting = new Queue<Bio>(16);
  private isScheduled = false;
  private onErrorsConsumed: (() => void) | null = null;

  /**
   * `fds` are separately opened descriptions of the file. With three or more, the last is reserved
   * for metadata.
   */
  constructor(device: Device, fds: readonly number[]) {
    assert(fds.length > 0, 'a device without a descriptor');
    this.device = device;
    const syncs: FsyncOp[] = [];
    const count = fds.length > 2 ? fds.length - 1 : fds.length;
    for (let i = 0; i < count; i += 1) syncs.push(new FsyncOp(this, device, fds[i]!, false));
    this.metaSync = count < fds.length ? new FsyncOp(this, device, fds[count]!, true) : null;
    this.syncs = syncs;
  }

  /** Syncs each description once, so that none of them reports an old writeback error later. */
  consumeKernelErrors(done: () => void): void {
    this.onErrorsConsumed = done;
    for (let i = 0; i < this.syncs.length; i += 1) this.syncs[i]!.consumeKernelError();
    this.metaSync?.consumeKernelError();
  }

  errorConsumed(): void {
    if (this.metaSync?.inFlight === true) return;
    for (let i = 0; i < this.syncs.length; i += 1) if (this.syncs[i]!.inFlight) return;
    const done = this.onErrorsConsumed;
    this.onErrorsConsumed = null;
    done?.();
  }

  /** Queues a bio, which completes after a sync that starts later than this call. */
  enqueue(bio: Bio): void {
    const isMeta = (bio.flags & REQ_FLAG.META) !== 0 && this.metaSync !== null;
    if (isMeta) this.metaWaiting.push(bio);
    else this.waiting.push(bio);
    this.schedule();
  }

  /**
   * Schedules `complete` if bios are waiting and a description is free. Deferring the start lets
   * bios that are submitted together share a sync.
   */
  schedule(): void {
    if (this.isScheduled || !(this.canStart() || this.canStartMeta())) return;
    this.isScheduled = true;
    this.device.loop.defer(this);
  }

  /**
   * Starts one metadata sync and one ordinary sync, each only if it has waiting bios and a free
   * description. Despite its name, this method completes no bio. It is the callback that the
   * device's loop runs after `schedule`.
   */
  complete(): void {
    this.isScheduled = false;
    if (this.canStartMeta()) this.metaSync!.begin(this.metaWaiting);
    if (this.canStart()) this.findIdleOp()!.begin(this.waiting);
  }

  private canStart(): boolean {
    return this.waiting.length > 0 && this.findIdleOp() !== null;
  }

  private canStartMeta(): boolean {
    return this.metaWaiting.length > 0 && !this.metaSync!.inFlight;
  }

  private findIdleOp(): FsyncOp | null {
    for (let i = 0; i < this.syncs.length; i += 1) {
      const sync = this.syncs[i]!;
      if (!sync.inFlight) return sync;
    }
    return null;
  }
}

/**
 * The fdatasync operation of one file description. The operation is registered with the ring only
 * while it runs, because a removed device has no teardown step that could unregister it.
 */
class FsyncOp extends RingOp {
  override readonly isDiskIo = true;
  private readonly owner: SyncBatcher;
  private readonly device: Device;
  private readonly fd: number;
  /** True if the operation syncs only the byte ranges of its bios instead of the whole file. */
  private readonly isRanged: boolean;
  private readonly bios = new Queue<Bio>(64);
  /** The byte ranges that remain to be synced, last first. Without any, the whole file is synced. */
  private readonly starts = new Float64Array(MAX_RANGES);
  private readonly ends = new Float64Array(MAX_RANGES);
  private ranges = 0;
  /** The sync runs only to consume an error, and covers no bio. */
  private isConsumingError = false;

  constructor(owner: SyncBatcher, device: Device, fd: number, isRanged: boolean) {
    super();
    this.isRanged = isRanged;
    this.owner = owner;
    this.device = device;
    this.fd = fd;
  }

  begin(waiting: Queue<Bio>): void {
    this.ranges = 0;
    let isRanged = this.isRanged;
    for (let bio = waiting.shift(); bio !== undefined; bio = waiting.shift()) {
      isRanged &&= this.addRange(
        bio.sector * SECTOR_SIZE,
        (bio.sector + bio.sectors) * SECTOR_SIZE,
      );
      this.bios.push(bio);
    }
    if (!isRanged) this.ranges = 0;
    if (this.device.syncError.isSet) this.endBios();
    else this.issue();
  }

  /**
   * Widens a nearby range to cover the bytes [start, end), or else adds a range. Returns false if
   * only a sync of the whole file can cover them.
   */
  private addRange(start: number, end: number): boolean {
    const { starts, ends } = this;
    if (end === start || end - start > MAX_RANGE_BYTES) return false;
    for (let i = 0; i < this.ranges; i += 1) {
      if (Math.max(end, ends[i]!) - Math.min(start, starts[i]!) > MAX_RANGE_BYTES) continue;
      starts[i] = Math.min(start, starts[i]!);
      ends[i] = Math.max(end, ends[i]!);
      return true;
    }
    if (this.ranges === MAX_RANGES) return false;
    starts[this.ranges] = start;
    ends[this.ranges] = end;
    this.ranges += 1;
    return true;
  }

  /**
   * Starts a sync that only consumes this description's pending writeback error. One sector is
   * enough, because the kernel reports the error of the whole file for any range.
   */
  consumeKernelError(): void {
    this.isConsumingError = true;
    this.ranges = 0;
    this.addRange(0, SECTOR_SIZE);
    this.issue();
  }

  /**
   * Handles the result of the sync, which is repeated only after EINTR, as libuv does. Any other error
   * may be that of a writeback, which `errseq_check_and_advance` reports only once. The result of a sync
   * that only consumes an error is ignored. Any other sync completes its bios and schedules the
   * next sync. A failure also latches the error.
   */
  onComplete(result: number): void {
    if (result === -ERRNO.EINTR) {
      this.issue();
      return;
    }
    if (result >= 0 && this.ranges > 1) {
      this.ranges -= 1;
      this.issue();
      return;
    }
    this.device.engine.ring.unregister(this);
    if (this.isConsumingError) {
      this.isConsumingError = false;
      this.owner.errorConsumed();
      return;
    }
    if (result < 0) this.device.syncError.set(-result);
    this.endBios();
    this.owner.schedule();
  }

  private issue(): void {
    const { ring } = this.device.engine;
    if (this.index === -1) ring.register(this);
    const start = this.ranges === 0 ? 0 : this.starts[this.ranges - 1]!;
    // An offset and a length of 0 sync the whole file.
    const bytes = this.ranges === 0 ? 0 : this.ends[this.ranges - 1]! - start;
    ring.prepare(this, IORING_OP.FSYNC, this.fd, 0, bytes, start, IORING_FSYNC_DATASYNC);
  }

  private endBios(): void {
    for (let bio = this.bios.shift(); bio !== undefined; bio = this.bios.shift()) {
      this.device.endBio(bio, ERRNO.OK);
    }
  }
}
