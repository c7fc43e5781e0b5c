import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { FlushErrorWaiter } from './pending-flush-errors.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import type { Leg } from '../legs/leg.ts';
import { handleLostWrites } from './writeback-errors.ts';
import type { Mirror } from '../state.ts';

/** Told how a flush of the set went: 0, or an errno. */
export type FlushCallback = (errno: number) => void;

/**
 * Flushes of the set, one at a time; those that arrive meanwhile share the next. A flush covers the
 * writes that had ended when it was sent, so a shared one covers each of its callers.
 *
 * There are two queues, side by side. One flushes all legs. The other, for clients, leaves out legs that are being
 * filled (`set.mustFlush`): nobody waits until a slow disk has written a copy. It says nothing of the regions below.
 *
 * Law D8: a leg whose flush failed may have lost anything written to it since its last good flush.
 * Those regions are in `set.unflushed` (written since the flush under way was sent) and in
 * `covered` (written before). Only a flush that went well clears `covered`; after one that failed the next
 * swaps the two, and both keep their regions. A flush that went well says nothing while a failed write with
 * FUA, or a failed flush of somebody else, has still to be acted on (pending-flush-errors.ts).
 */
export class FlushQueue implements DmIoOwner, FlushErrorWaiter, CommitWaiter {
  requiredVersion = 0;
  private readonly mirror: Mirror;
  private readonly flushesAllLegs: boolean;
  private readonly request = new DmIoRequest();
  private readonly queuedBios = new Ring<Bio>(64);
  private readonly inFlightBios = new Ring<Bio>(64);
  private queuedCallbacks: FlushCallback[] = [];
  private inFlightCallbacks: FlushCallback[] = [];
  private readonly targetLegs: Leg[] = [];
  private busy = false;
  private error = 0;

  constructor(mirror: Mirror, flushesAllLegs: boolean) {
    this.mirror = mirror;
    this.flushesAllLegs = flushesAllLegs;
    this.request.owner = this;
    this.request.op = REQ_OP.FLUSH;
    mirror.pendingFlushErrors.requireExplicitResolve(this.request);
  }

  /** A client's flush; the bio ends like any other. */
  add(bio: Bio): void {
    this.queuedBios.push(bio);
    if (!this.busy) this.submit();
  }

  /** A flush of the set's own; `done` is called from the loop. */
  flush(done: FlushCallback): void {
    this.queuedCallbacks.push(done);
    if (!this.busy) this.submit();
  }

  private submit(): void {
    assert(!this.busy, 'two flushes of a mirror at once');
    this.busy = true;
    this.error = 0;
    for (let bio = this.queuedBios.shift(); bio !== undefined; bio = this.queuedBios.shift()) {
      this.inFlightBios.push(bio);
    }
    this.inFlightCallbacks = this.queuedCallbacks;
    this.queuedCallbacks = [];
    if (this.flushesAllLegs) this.mirror.swapUnflushed();
    this.request.clearRegions();
    for (const leg of this.mirror.legs) {
      if (!leg.isActive || leg.device === null) continue;
      if (!this.flushesAllLegs && !this.mirror.mustFlush(leg)) continue;
      this.targetLegs[this.request.regionCount] = leg;
      this.request.addRegion(leg.device, 0, 0);
      leg.beginIo();
    }
    if (this.request.regionCount === 0) this.error = ERRNO.EIO;
    this.mirror.ioClient.submit(this.request);
  }

  dmIoDone(): void {
    if (this.mirror.pendingFlushErrors.wait(this)) return;
    this.handleErrors();
    this.finish();
  }

  handleErrors(): void {
    this.mirror.pendingFlushErrors.resolve(this.request);
    if (!this.request.errorBits.isEmpty) this.error = this.failLegsOnError(this.request);
  }

  finish(): void {
    if (this.error === 0) {
      this.mirror.clearBroken();
      if (this.flushesAllLegs) this.mirror.flushingRegions.clearAll();
    }
    for (let i = 0; i < this.request.regionCount; i += 1) this.targetLegs[i]?.finishIo();
    if (this.mirror.updateQueue.blocksFlushes) this.mirror.updateQueue.wait(this);
    else this.completeBatch(this.error);
  }

  /** As of a write: legs are failed while a member flushed well; else the client is told. */
  private failLegsOnError(request: DmIoRequest): number {
    let inSyncLegSucceeded = false;
    let errno: number = ERRNO.EIO;
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = this.targetLegs[i];
      if (leg?.state !== 'in-sync') continue;
      if (!request.errorBits.test(i)) inSyncLegSucceeded = true;
      else errno = request.regions[i]?.error ?? ERRNO.EIO;
    }
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = this.targetLegs[i];
      if (leg === undefined || !request.errorBits.test(i)) continue;
      const legErrno = request.regions[i]?.error ?? ERRNO.EIO;
      if (inSyncLegSucceeded || leg.state !== 'in-sync') {
        const fault = { kind: 'flush', errno: legErrno, mayBeFlushError: true } as const;
        if (leg.isActive) this.mirror.legErrors.handleWriteError(leg, fault);
        continue;
      }
      leg.recordError('flush', legErrno);
    }
    if (inSyncLegSucceeded) return 0;
    handleLostWrites(this.mirror, errno);
    this.mirror.markBroken();
    return errno;
  }

  onCommitted(errno: number): void {
    this.completeBatch(errno === 0 ? this.error : errno);
  }

  /** A client's flush says more than that this one went well (writeback-errors.ts). */
  private applyWritebackError(bio: Bio, errno: number): number {
    const { writebackErrors } = this.mirror;
    if (writebackErrors.errno === 0) return errno;
    const origin = bio.bufferRef?.origin ?? null;
    const result = errno === 0 && this.mirror.hasLostWrites() ? writebackErrors.errno : errno;
    if (result === 0) return writebackErrors.consumeError(origin);
    writebackErrors.markReported(origin);
    return result;
  }

  private completeBatch(errno: number): void {
    this.busy = false;
    const callbacks = this.inFlightCallbacks;
    this.inFlightCallbacks = [];
    for (let bio = this.inFlightBios.shift(); bio !== undefined; bio = this.inFlightBios.shift()) {
      bio.error = this.applyWritebackError(bio, errno);
      this.mirror.loop.defer(bio);
    }
    for (const done of callbacks) done(errno);
    if (!this.busy && (this.queuedBios.length > 0 || this.queuedCallbacks.length > 0))
      this.submit();
  }
}
