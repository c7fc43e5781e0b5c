import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { copyBounceBuffer } from '../fsio/transfer.ts';
import { IORING_OP, RWF_DSYNC } from './abi.ts';
import { IOVEC_BYTES, type MappedBytes, type RingMemory } from './memory.ts';
import { RingOp, type IoUring } from './ring.ts';
import type { QueueLimits } from '../../core/block/limits.ts';

/** Pieces of memory in one bio; each operation has room for as many iovecs. */
export const MAX_SEGMENTS = 64;
const FALLOC_FL_KEEP_SIZE = 1;
const FALLOC_FL_PUNCH_HOLE = 2;
const FALLOC_FL_ZERO_RANGE = 16;
const EINTR = 4;

/** Of the engine (engine.ts) what an operation needs. */
interface Engine {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  releaseOp(op: DiskOp): void;
}

/** Whose bio it is. */
interface Device {
  readonly fd: number;
  readonly direct: boolean;
  readonly isRemoteFs: boolean;
  readonly limits: QueueLimits;
  readonly syncError: { set(): void };
  usesDsync(bio: Bio): boolean;
  onTransferred(bio: Bio, errno: number): void;
}

/** One bio on its way through the ring; short results go on where they stopped. */
export class DiskOp extends RingOp {
  private readonly engine: Engine;
  /** Address and typed view of the record's iovecs. */
  private readonly iovecAddress: number;
  private readonly iovecs: Uint32Array;
  private device: Device | null = null;
  private bio: Bio | null = null;
  private doneBytes = 0;
  /** A FUA write whose sync goes with it (O_DIRECT), again without. */
  private isRetryWithoutDsync = false;

  constructor(engine: Engine) {
    super();
    this.engine = engine;
    const scratch = engine.memory.allocateScratch(MAX_SEGMENTS * IOVEC_BYTES);
    this.iovecAddress = scratch.address;
    this.iovecs = scratch.words;
    engine.ring.register(this);
  }

  /**
   * Where O_DIRECT moves the data when the bio's own memory does not begin at a block: memory of a
   * region copy, or of a log. A client's request is in the arena, whose slots do.
   */
  private bounce: MappedBytes | null = null;
  private isBounced = false;

  /** `done`: bytes that are moved already. */
  start(device: Device, bio: Bio, doneBytes: number): void {
    assert(this.bio === null, 'started a disk operation that is already in use');
    this.device = device;
    this.bio = bio;
    this.doneBytes = doneBytes;
    this.isRetryWithoutDsync = false;
    this.isBounced = device.direct && hasData(bio.op) && !this.isAligned(bio);
    if (this.isBounced) this.fillBounce(bio);
    this.issue();
  }

  /** All pieces begin and end at blocks of the device. */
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
    const { fd } = this.device!;
    const offset = bio.sector * SECTOR_SIZE + this.doneBytes;
    if (bio.op === REQ_OP.READ || bio.op === REQ_OP.WRITE) {
      this.issueData(bio, fd, offset);
      if (this.device!.isRemoteFs) this.engine.ring.setAsync();
      return;
    }
    assert(bio.op !== REQ_OP.FLUSH, 'a flush is shared, and has no operation of its own');
    // fallocate(2) through the ring: length in `addr`, mode in `len`.
    const keepAllocated = bio.op === REQ_OP.WRITE_ZEROES && (bio.flags & REQ_FLAG.NOUNMAP) !== 0;
    const mode =
      FALLOC_FL_KEEP_SIZE | (keepAllocated ? FALLOC_FL_ZERO_RANGE : FALLOC_FL_PUNCH_HOLE);
    const bytes = bio.sectors * SECTOR_SIZE;
    this.engine.ring.prepare(this, IORING_OP.FALLOCATE, fd, bytes, mode, offset, 0);
  }

  private issueData(bio: Bio, fd: number, offset: number): void {
    const ring = this.engine.ring;
    const bytes = bio.sectors * SECTOR_SIZE - this.doneBytes;
    const write = bio.op === REQ_OP.WRITE;
    const flags = this.device!.usesDsync(bio) && !this.isRetryWithoutDsync ? RWF_DSYNC : 0;
    if (this.isBounced) {
      const address = this.bounce!.address + this.doneBytes;
      ring.prepare(
        this,
        write ? IORING_OP.WRITE : IORING_OP.READ,
        fd,
        address,
        bytes,
        offset,
        flags,
      );
      return;
    }
    if (bio.vecCount === 1) {
      const vec = bio.vecs[0]!;
      const address = this.engine.memory.getAddress(vec.page) + vec.offset + this.doneBytes;
      ring.prepare(
        this,
        write ? IORING_OP.WRITE : IORING_OP.READ,
        fd,
        address,
        bytes,
        offset,
        flags,
      );
      return;
    }
    const count = this.fillIovecs(bio, bytes);
    const opcode = write ? IORING_OP.WRITEV : IORING_OP.READV;
    ring.prepare(this, opcode, fd, this.iovecAddress, count, offset, flags);
  }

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

  onComplete(result: number): void {
    const bio = this.bio!;
    if (result === -EINTR || result === -ERRNO.EAGAIN) {
      this.issue();
      return;
    }
    if (result < 0) {
      this.onError(-result);
      return;
    }
    if (bio.op === REQ_OP.READ || bio.op === REQ_OP.WRITE) {
      this.doneBytes += result;
      if (this.doneBytes < bio.sectors * SECTOR_SIZE) {
        // No progress is the end of a file that has shrunk.
        if (result === 0) this.finish(ERRNO.ENXIO);
        else this.issue();
        return;
      }
      if (this.isBounced && bio.op === REQ_OP.READ) copyBounceBuffer(bio, this.bounce!.bytes);
    }
    if (this.isRetryWithoutDsync) {
      this.device!.syncError.set();
      this.finish(ERRNO.EIO);
      return;
    }
    this.finish(ERRNO.OK);
  }

  /**
   * A write that failed together with its sync does not say which half of it did: the write is tried
   * alone, and if that works it was the sync.
   */
  private onError(errno: number): void {
    const bio = this.bio!;
    if (this.device!.usesDsync(bio) && !this.isRetryWithoutDsync) {
      this.isRetryWithoutDsync = true;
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
    this.engine.releaseOp(this);
    device.onTransferred(bio, errno);
  }
}
