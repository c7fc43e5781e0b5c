/*
 * Executes one bio on a file or block device through io_uring. UringDevice (engine.ts) uses a DiskOp
 * for each READ, WRITE, DISCARD or WRITE_ZEROES, except for reads of cached data and verified
 * discards. Flushes are handled by sync-batcher.ts.
 *
 * io_uring normally makes a first attempt at an operation inside io_uring_enter(2), where a
 * filesystem can still block, for example to read an extent block. IOSQE_ASYNC skips that attempt.
 * It is set on every operation, except the first attempt at an O_DIRECT transfer on a block device.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO, toSyncError } from '../../../core/base/errno.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { hasData, REQ_OP } from '../../../core/block/op.ts';
import type { CallLimit, LimitedCall } from '../../host/files/call-limit.ts';
import { Interruptions } from '../../host/files/interruptions.ts';
import { copyBounceBuffer } from '../../host/files/transfer.ts';
import { bypassesCache, mayRepeatThroughCache } from '../../host/files/uncached-read.ts';
import { ZERO_CONTINUE, ZeroPlan } from '../../host/files/zero-plan.ts';
import type { Zeroing } from '../../host/files/zeroing.ts';
import { IORING_OP, RWF_DSYNC } from '../../host/data-path/abi.ts';
import { IOVEC_BYTES, type MappedBytes, type RingMemory } from '../../host/data-path/memory.ts';
import type { PoolCall, SendPoolCall } from './pool-call.ts';
import type { SerializedFile, SerializedOp, WriteTurns } from './write-turns.ts';
import { RingOp, type IoUring } from './ring.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';

/** The maximum number of memory segments in a bio. Each DiskOp reserves this many iovecs. */
export const MAX_SEGMENTS = 64;

interface Engine {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  readonly writeTurns: WriteTurns;
  readonly sendPoolCall: SendPoolCall | null;
  releaseOp(op: DiskOp): void;
}

interface Device {
  readonly fd: number;
  readonly uncachedFd: number;
  readonly direct: boolean;
  readonly isRawDisk: boolean;
  readonly serializedFile: SerializedFile | null;
  readonly storageLimit: CallLimit;
  readonly limits: QueueLimits;
  readonly zeroing: Zeroing;
  readonly syncError: { set(errno: number): void };
  usesDsync(bio: Bio): boolean;
  onTransferred(bio: Bio, errno: number): void;
}

/**
 * A pooled io_uring operation that carries one bio at a time and resubmits the rest after a short
 * transfer.
 */
export class DiskOp extends RingOp implements LimitedCall, SerializedOp {
  override readonly isDiskIo = true;
  private readonly engine: Engine;
  /** The address of this operation's iovec array. `iovecs` is a view of the same memory. */
  private readonly iovecAddress: number;
  private readonly iovecs: Uint32Array;
  private device: Device | null = null;
  private bio: Bio | null = null;
  private doneBytes = 0;
  private readonly interruptions = new Interruptions();
  private readonly zeroPlan = new ZeroPlan();
  /** True while a failed O_DIRECT FUA write is being repeated without RWF_DSYNC. See `onError`. */
  private isRetryWithoutDsync = false;
  /** The error of the RWF_DSYNC write that is being repeated. */
  private dsyncErrno = 0;
  /** True while a read uses the device's `uncachedFd`. */
  private isUncached = false;
  /** Where the bio runs: in the ring, in the ring during a turn, or on the pool (write-turns.ts). */
  private route: 'ring' | 'turn' | 'pool' = 'ring';
  private readonly onPoolResult = this.onComplete.bind(this);

  constructor(engine: Engine) {
    super();
    this.engine = engine;
    const scratch = engine.memory.allocateScratch(MAX_SEGMENTS * IOVEC_BYTES);
    this.iovecAddress = scratch.address;
    this.iovecs = scratch.words;
    engine.ring.register(this);
  }

  /**
   * The bounce buffer for O_DIRECT transfers whose memory is not block-aligned, such as the buffers
   * of a mirror's resync or write-intent bitmap. Client requests normally need none, because their
   * payload buffers are aligned.
   */
  private bounce: MappedBytes | null = null;
  private isBounced = false;

  /**
   * Starts the bio as soon as the limit of its storage allows. `doneBytes` is the number of
   * bytes that the caller has already transferred. The result is reported through
   * `device.onTransferred`.
   */
  start(device: Device, bio: Bio, doneBytes: number): void {
    assert(this.bio === null, 'started a disk operation that is already in use');
    this.device = device;
    this.bio = bio;
    this.doneBytes = doneBytes;
    this.isRetryWithoutDsync = false;
    this.isUncached = bypassesCache(bio, device.uncachedFd);
    this.interruptions.reset();
    device.storageLimit.acquire(this);
  }

  get file(): SerializedFile {
    return this.device!.serializedFile!;
  }

  onTurn(): void {
    const bio = this.bio!;
    const device = this.device!;
    this.isBounced = device.direct && hasData(bio.op) && !this.isAligned(bio);
    if (this.isBounced) this.fillBounce(bio);
    this.route = 'ring';
    const step = hasData(bio.op)
      ? ZERO_CONTINUE
      : this.zeroPlan.begin(bio, device.zeroing.unsupportedModes);
    if (step !== ZERO_CONTINUE) this.finish(step);
    else if (device.serializedFile !== null && bio.op !== REQ_OP.READ)
      this.engine.writeTurns.submit(this);
    else this.issue();
  }

  startInRing(): void {
    this.route = 'turn';
    this.issue();
  }

  startOnPool(): void {
    this.route = 'pool';
    this.issue();
  }

  private isAligned(bio: Bio): boolean {
    const block = this.device!.limits.logicalBlockSize;
    for (let i = 0; i < bio.vecCount; i += 1) {
      const vec = bio.vecs[i]!;
      const address = this.engine.memory.getAddress(vec.page) + vec.offset;
      if (address % block !== 0 || vec.length % block !== 0) return false;
    }
    return true;
  }

  private fillBounce(bio: Bio): void {
    const bytes = bio.sectors * SECTOR_SIZE;
    if (this.bounce === null || this.bounce.bytes.length < bytes) {
      this.bounce = this.engine.memory.allocatePages(bytes);
    }
    if (bio.op === REQ_OP.WRITE) copyBounceBuffer(bio, this.bounce.bytes);
  }

  private issue(): void {
    const bio = this.bio!;
    const fd = this.isUncached ? this.device!.uncachedFd : this.device!.fd;
    const offset = bio.sector * SECTOR_SIZE + this.doneBytes;
    if (this.route === 'pool') {
      assert(this.engine.sendPoolCall !== null, 'the thread has no access to the thread pool');
      this.engine.sendPoolCall(this.toPoolCall(bio, fd, offset), this.onPoolResult);
      return;
    }
    if (bio.op === REQ_OP.READ || bio.op === REQ_OP.WRITE) {
      this.issueData(bio, fd, offset);
      if (!this.device!.isRawDisk || this.interruptions.count > 0) this.engine.ring.setAsync();
      return;
    }
    assert(bio.op !== REQ_OP.FLUSH, 'a flush is shared, and has no operation of its own');
    // IORING_OP_FALLOCATE takes the length in the SQE's `addr` field and the mode in `len`.
    const { mode } = this.zeroPlan;
    const bytes = bio.sectors * SECTOR_SIZE;
    this.engine.ring.prepare(this, IORING_OP.FALLOCATE, fd, bytes, mode, offset, 0);
    this.engine.ring.setAsync();
  }

  /**
   * Queues a read or write of the remaining bytes, which is vectored if the bio has several
   * segments and no bounce buffer. An O_DIRECT FUA write gets RWF_DSYNC, except when `onError`
   * repeats the write.
   */
  private issueData(bio: Bio, fd: number, offset: number): void {
    const ring = this.engine.ring;
    const bytes = bio.sectors * SECTOR_SIZE - this.doneBytes;
    const write = bio.op === REQ_OP.WRITE;
    const flags = this.getWriteFlags(bio);
    const count = this.fillTransferIovecs(bio, bytes);
    if (count > 1) {
      const opcode = write ? IORING_OP.WRITEV : IORING_OP.READV;
      ring.prepare(this, opcode, fd, this.iovecAddress, count, offset, flags);
      return;
    }
    ring.prepare(this, write ? IORING_OP.WRITE : IORING_OP.READ, fd, 0, bytes, offset, flags);
    ring.setBuffer(this.iovecs);
  }

  private fillTransferIovecs(bio: Bio, bytes: number): number {
    const { memory } = this.engine;
    const vec = bio.vecs[0]!;
    if (this.isBounced) memory.setIovec(this.iovecs, this.bounce!.bytes, this.doneBytes, bytes);
    else if (bio.vecCount > 1) return this.fillIovecs(bio, bytes);
    else memory.setIovec(this.iovecs, vec.page, vec.offset + this.doneBytes, bytes);
    return 1;
  }

  private getWriteFlags(bio: Bio): number {
    return this.device!.usesDsync(bio) && !this.isRetryWithoutDsync ? RWF_DSYNC : 0;
  }

  /* eslint-disable no-restricted-syntax -- allocates only while another filesystem stalls */
  private toPoolCall(bio: Bio, fd: number, offset: number): PoolCall {
    const { iovecAddress } = this;
    const { storageId } = this.file;
    const bytes = bio.sectors * SECTOR_SIZE - this.doneBytes;
    if (bio.op !== REQ_OP.WRITE)
      return { name: 'fallocate', storageId, fd, offset, flags: this.zeroPlan.mode, bytes };
    const count = this.fillTransferIovecs(bio, bytes);
    const flags = this.getWriteFlags(bio);
    return { name: 'pwritev2', storageId, fd, offset, flags, iovecAddress, count };
  }
  /* eslint-enable no-restricted-syntax -- the rest is the normal path */

  private fillIovecs(bio: Bio, bytes: number): number {
    const iovecs = this.iovecs;
    let skip = this.doneBytes;
    let remaining = bytes;
    let count = 0;
    for (let i = 0; i < bio.vecCount && remaining > 0; i += 1) {
      const vec = bio.vecs[i]!;
      if (skip >= vec.length) {
        skip -= vec.length;
        continue;
      }
      const address = this.engine.memory.getAddress(vec.page) + vec.offset + skip;
      const length = remaining < vec.length - skip ? remaining : vec.length - skip;
      const high = Math.floor(address / 4294967296);
      iovecs[count * 4] = address - high * 4294967296;
      iovecs[count * 4 + 1] = high;
      iovecs[count * 4 + 2] = length;
      iovecs[count * 4 + 3] = 0;
      remaining -= length;
      skip = 0;
      count += 1;
    }
    assert(remaining === 0, 'a bio with less memory than sectors');
    return count;
  }

  /**
   * Handles the kernel's result: retries after an interruption, follows the plan of a zeroing, passes errors
   * to `onError`, continues a short transfer, or finishes the bio. Data that was read into the bounce buffer is
   * copied into the bio before the bio finishes. The bio fails with SECTORS_MISSING if the transfer hits the
   * end of the file, and with a sync error if a write succeeded only when `onError` repeated it without
   * RWF_DSYNC.
   */
  onComplete(result: number): void {
    const bio = this.bio!;
    if (result < 0 && this.interruptions.mayRetry(-result)) {
      this.issue();
      return;
    }
    if (!hasData(bio.op)) {
      const step = this.zeroPlan.next(
        result < 0 ? -result : ERRNO.OK,
        this.device!.zeroing.unsupportedModes,
      );
      if (step === ZERO_CONTINUE) this.issue();
      else this.finish(step);
      return;
    }
    if (result < 0) {
      this.onError(-result);
      return;
    }
    this.doneBytes += result;
    if (this.doneBytes < bio.sectors * SECTOR_SIZE) {
      // Fail the bio if the operation transferred zero bytes, because that means end of file: the
      // file has been truncated.
      if (result === 0) this.finish(ERRNO.SECTORS_MISSING);
      else this.issue();
      return;
    }
    if (this.isBounced && bio.op === REQ_OP.READ) copyBounceBuffer(bio, this.bounce!.bytes);
    if (this.isRetryWithoutDsync) {
      this.device!.syncError.set(this.dsyncErrno);
      this.finish(toSyncError(this.dsyncErrno));
      return;
    }
    this.finish(ERRNO.OK);
  }

  /**
   * Fails the bio with `errno`, except after the first failure of an RWF_DSYNC write. That error
   * does not show whether the write or the sync failed, so the write is repeated without RWF_DSYNC.
   * If the repeat succeeds, the sync was at fault. `onComplete` then fails the bio and
   * sets the device's `syncError`, which makes later flushes fail too.
   */
  private onError(errno: number): void {
    const bio = this.bio!;
    if (this.isUncached && mayRepeatThroughCache(errno)) {
      this.isUncached = false;
      this.issue();
      return;
    }
    if (this.device!.usesDsync(bio) && !this.isRetryWithoutDsync) {
      this.isRetryWithoutDsync = true;
      this.dsyncErrno = errno;
      this.doneBytes = 0;
      this.issue();
      return;
    }
    this.finish(errno);
  }

  private finish(errno: number): void {
    const bio = this.bio!;
    const device = this.device!;
    this.bio = null;
    this.device = null;
    if (this.route === 'turn') this.engine.writeTurns.finish(device.serializedFile!);
    this.engine.releaseOp(this);
    device.storageLimit.release();
    device.onTransferred(bio, errno);
  }
}
