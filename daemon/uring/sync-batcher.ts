import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { Ring as Queue } from '../../core/base/ring.ts';
import type { Bio } from '../../core/block/bio.ts';
import { toFlushErrno } from '../../core/block/limits.ts';
import type { Completion, Loop } from '../../core/block/loop.ts';
import { REQ_FLAG } from '../../core/block/op.ts';
import type { SyncErrorLatch } from '../../core/block/sync-error-latch.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import { IORING_FSYNC_DATASYNC, IORING_OP } from './abi.ts';
import { RingOp, type IoUring } from './ring.ts';

const EINTR = 4;
const MAX_RANGE_BYTES = 2 ** 30;

/** Of the device (engine.ts) what its syncs need. */
interface Device {
  readonly loop: Loop;
  readonly engine: { readonly ring: IoUring };
  readonly syncError: SyncErrorLatch;
  endBio(bio: Bio, errno: number): void;
}

/**
 * The syncs of one device. All FLUSHes and FUA writes that wait when a sync begins share it.
 *
 * Linux reports a writeback error once to each open file description, so each running sync has its own description.
 * A failed sync sets the device's `SyncErrorLatch`, which decides the result of the following ones.
 */
export class SyncBatcher implements Completion {
  private readonly device: Device;
  private readonly syncs: readonly FsyncOp[];
  private readonly waiting = new Queue<Bio>(64);
  /** For metadata, which does not wait for minutes until all else is written: a range of its own. Null: it does. */
  private readonly metaSync: FsyncOp | null;
  private readonly metaWaiting = new Queue<Bio>(16);
  private isScheduled = false;
  private onErrorsConsumed: (() => void) | null = null;

  /** `fds`: descriptions of the device's file, each opened by itself; of three or more the last is for metadata. */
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

  /** One description has consumed its error. Calls `done` of `consumeKernelErrors` after the last one. */
  errorConsumed(): void {
    if (this.metaSync?.inFlight === true) return;
    for (let i = 0; i < this.syncs.length; i += 1) if (this.syncs[i]!.inFlight) return;
    const done = this.onErrorsConsumed;
    this.onErrorsConsumed = null;
    done?.();
  }

  /** The bio ends when a sync that begins after now has ended. */
  enqueue(bio: Bio): void {
    const isMeta = (bio.flags & REQ_FLAG.META) !== 0 && this.metaSync !== null;
    if (isMeta) this.metaWaiting.push(bio);
    else this.waiting.push(bio);
    this.schedule();
  }

  /** A sync has ended: those who wait may begin the next. */
  schedule(): void {
    if (this.isScheduled || !(this.canStart() || this.canStartMeta())) return;
    this.isScheduled = true;
    this.device.loop.defer(this);
  }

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

/** Has a place in the ring's table only while it runs: devices come and go, and are not told to. */
class FsyncOp extends RingOp {
  private readonly owner: SyncBatcher;
  private readonly device: Device;
  private readonly fd: number;
  /** Only of what its bios have written; else of all of the file. */
  private readonly isRanged: boolean;
  private readonly bios = new Queue<Bio>(64);
  private start = 0;
  private end = 0;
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
    this.start = Infinity;
    this.end = 0;
    for (let bio = waiting.shift(); bio !== undefined; bio = waiting.shift()) {
      this.start = Math.min(this.start, bio.sector * SECTOR_SIZE);
      this.end = Math.max(this.end, (bio.sector + bio.sectors) * SECTOR_SIZE);
      this.bios.push(bio);
    }
    if (this.device.syncError.isSet) this.endBios(ERRNO.EIO);
    else this.issue();
  }

  /** Syncs a single sector, because the kernel reports the error of the whole file for any range. */
  consumeKernelError(): void {
    this.isConsumingError = true;
    this.start = 0;
    this.end = SECTOR_SIZE;
    this.issue();
  }

  onComplete(result: number): void {
    if (result === -EINTR || result === -ERRNO.EAGAIN) {
      this.issue();
      return;
    }
    this.device.engine.ring.unregister(this);
    if (this.isConsumingError) {
      this.isConsumingError = false;
      this.owner.errorConsumed();
      return;
    }
    if (result < 0) this.device.syncError.set();
    this.endBios(result < 0 ? toFlushErrno(-result) : ERRNO.OK);
    this.owner.schedule();
  }

  private issue(): void {
    const { ring } = this.device.engine;
    if (this.index === -1) ring.register(this);
    const isRanged = this.isRanged || this.isConsumingError;
    const bytes = isRanged ? this.end - this.start : 0;
    // Of no length: all of the file. More than an entry has room for is that, too.
    if (bytes === 0 || bytes > MAX_RANGE_BYTES) {
      ring.prepare(this, IORING_OP.FSYNC, this.fd, 0, 0, 0, IORING_FSYNC_DATASYNC);
    } else
      ring.prepare(this, IORING_OP.FSYNC, this.fd, 0, bytes, this.start, IORING_FSYNC_DATASYNC);
  }

  private endBios(errno: number): void {
    for (let bio = this.bios.shift(); bio !== undefined; bio = this.bios.shift()) {
      this.device.endBio(bio, errno);
    }
  }
}
