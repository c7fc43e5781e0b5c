import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { Pool } from '../../core/base/pool.ts';
import { Ring as Queue } from '../../core/base/ring.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../core/block/device.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { EXTENT_FLAG, type Extent } from '../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../core/block/sync-error-latch.ts';
import { HoleMap } from '../os/hole-map.ts';
import { getFilesystemMagic, isRemoteFilesystem } from '../os/filesystem.ts';
import { systemCalls } from '../os/syscalls.ts';
import { DiskOp, MAX_SEGMENTS } from './disk-op.ts';
import { SMALL_WRITE_BYTES, type FolioSplitter } from './folio-split.ts';
import { createFolioSplitter } from './folios.ts';
import { IOVEC_BYTES, type RingMemory } from './memory.ts';
import type { IoUring } from './ring.ts';
import { isMetadataWritePastEof } from '../fsio/truncation.ts';
import { DiskWriteCounter } from '../fsio/disk-write-counter.ts';
import { SyncBatcher } from './sync-batcher.ts';
import { InlineWriteGate } from './inline-write-gate.ts';
import { preadNowait, pwriteOne } from './syscall.ts';
import { WritebackRange, WritebackOp } from './writeback.ts';

/** The longest transfer done in place. */
const MAX_INLINE_BYTES = 1024 * 1024;
/**
 * Bytes moved in place before the replies that are ready leave: what was read is sent while it is
 * still in the CPU's cache, and the memory is used again for the next.
 */
const INLINE_BUDGET_BYTES = 256 * 1024;

/** The ring, and what its devices share: operation records, and how much is moved in place. */
export class UringEngine {
  readonly loop: Loop;
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /** Bytes that may still be moved in place in this turn. */
  inlineBudgetBytes = INLINE_BUDGET_BYTES;
  readonly inlineWriteGate = new InlineWriteGate();
  /** One struct iovec, for the call just made. */
  readonly iovec: Uint32Array;
  private readonly ops: Pool<DiskOp>;
  private readonly writebacks: Pool<WritebackOp>;
  /** Devices with bios that wait for the next turn. */
  private readonly deferredDevices = new Queue<UringDevice>(16);

  constructor(ring: IoUring, loop: Loop, memory: RingMemory) {
    this.ring = ring;
    this.loop = loop;
    this.memory = memory;
    this.iovec = memory.allocateScratch(IOVEC_BYTES).words;
    // As many as bios come: whoever sends them, dm-io's clients, has a limit of its own.
    this.ops = new Pool<DiskOp>(64, Infinity, () => new DiskOp(this));
    this.writebacks = new Pool<WritebackOp>(8, 256, () => new WritebackOp(this));
  }

  acquireOp(): DiskOp {
    const op = this.ops.get();
    assert(op !== undefined, 'an unlimited pool returned no object');
    return op;
  }

  releaseOp(op: DiskOp): void {
    this.ops.put(op);
  }

  /** The trail begins its way to the disk, and `bio` waits for that. False: too many do; the kernel will see to it. */
  startWriteback(device: UringDevice, writebackRange: WritebackRange, bio: Bio): boolean {
    const writeback = this.writebacks.get();
    if (writeback === undefined) return false;
    writeback.start(device, writebackRange, bio);
    return true;
  }

  releaseWriteback(writeback: WritebackOp): void {
    this.writebacks.put(writeback);
  }

  /** A device has put bios off to the next turn. */
  deferDevice(device: UringDevice): void {
    this.deferredDevices.push(device);
  }

  get hasDeferred(): boolean {
    return this.deferredDevices.length > 0;
  }

  /** A new turn: devices go on with what they have put off, one bio each in turn. */
  runDeferred(): void {
    this.inlineBudgetBytes = INLINE_BUDGET_BYTES;
    while (this.inlineBudgetBytes > 0) {
      const device = this.deferredDevices.shift();
      if (device === undefined) return;
      if (device.runNextDeferred()) this.deferredDevices.push(device);
    }
  }
}

/** How a file is opened and used. */
export interface UringDeviceOptions {
  readonly name: string;
  readonly fd: number;
  /** More descriptions of the same file, for syncs beside each other. */
  readonly syncFds?: readonly number[];
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** Opened with O_DIRECT: io_uring never blocks on it. */
  readonly direct: boolean;
}

/**
 * A file or block device on the ring.
 *
 * What the page cache can take or give at once is moved in place, by a plain system call: a write
 * to it is the one thing io_uring cannot do without a helper thread, at the price of two wake-ups,
 * and a read from it is cheaper so. A read that would have to wait for the disk, a write while the
 * kernel throttles writers, and everything on O_DIRECT goes through the ring.
 */
export class UringDevice implements BlockDevice {
  readonly name: string;
  sectors: number;
  readonly limits: QueueLimits;
  readonly loop: Loop;
  readonly fd: number;
  readonly engine: UringEngine;
  readonly syncError: SyncErrorLatch = new SyncErrorLatch(this);
  private readonly sync: SyncBatcher;
  readonly direct: boolean;
  private folioSplitter: FolioSplitter | null;
  private readonly deferredBios = new Queue<Bio>(64);
  /**
   * Somebody else answers for its file system, who may have stopped: nothing is done in place. The ring's
   * helper threads do it, and can be given up on.
   */
  readonly isRemoteFs: boolean;
  /** The file system can say that a read would wait. */
  private supportsNowait: boolean;
  /** There is a page cache, and its file system can be told to write some of it. */
  private supportsWriteback: boolean;
  /** Of writes that nobody waits for. */
  private readonly writebackRange = new WritebackRange();
  private readonly holeMap = new HoleMap();
  private readonly diskWrites: DiskWriteCounter;
  private pending = 0;

  constructor(engine: UringEngine, options: UringDeviceOptions) {
    this.engine = engine;
    this.loop = engine.loop;
    this.name = options.name;
    this.fd = options.fd;
    this.sectors = options.sectors;
    const { maxSegments } = options.limits;
    this.limits = { ...options.limits, maxSegments: Math.min(maxSegments, MAX_SEGMENTS) };
    this.direct = options.direct;
    const fsMagic = getFilesystemMagic(options.fd);
    this.isRemoteFs = isRemoteFilesystem(fsMagic);
    this.supportsNowait = !this.isRemoteFs;
    this.supportsWriteback = !this.direct && !IN_MEMORY_FS_MAGICS.has(fsMagic);
    const fileBytes = options.sectors * SECTOR_SIZE;
    this.folioSplitter = options.direct ? null : createFolioSplitter(options.fd, fileBytes);
    this.sync = new SyncBatcher(this, [options.fd, ...(options.syncFds ?? [])]);
    this.diskWrites = new DiskWriteCounter(options.fd);
  }

  /** Its file is longer now; no bio is under way. */
  grow(sectors: number): void {
    this.sectors = sectors;
    if (this.folioSplitter !== null)
      this.folioSplitter = createFolioSplitter(this.fd, sectors * SECTOR_SIZE);
  }

  /** Operations under way. */
  get inFlight(): number {
    return this.pending;
  }

  submit(bio: Bio): void {
    this.pending += 1;
    this.holeMap.invalidateFor(bio.op);
    const error = bioError(this, bio);
    if (!this.syncError.admit(bio) || error !== 0) this.endBio(bio, error);
    else if (!this.isRemoteFs && isMetadataWritePastEof(this.fd, bio))
      this.endBio(bio, ERRNO.ENXIO);
    else if (bio.op === REQ_OP.FLUSH) this.sync.enqueue(bio);
    else this.transfer(bio);
  }

  /** With O_DIRECT there is no cache, and a file system that is far away does not say what its server has. */
  progress(): number {
    return this.direct || this.isRemoteFs ? 0 : this.diskWrites.count();
  }

  /** Of a block device, and where the question might wait, all is data. */
  getAllocation(sector: number, sectors: number, run: Extent): void {
    if (this.isRemoteFs) run.set(sectors, EXTENT_FLAG.DATA);
    else this.holeMap.getAllocation(systemCalls(), this.fd, sector, sectors, run);
  }

  /** The oldest bio that was put off. True: there are more. */
  runNextDeferred(): boolean {
    const bio = this.deferredBios.shift();
    if (bio !== undefined) this.transferInline(bio);
    return this.deferredBios.length > 0;
  }

  /** The write and its sync are one operation: with O_DIRECT, where each write is the disk's at once. */
  usesDsync(bio: Bio): boolean {
    return this.direct && bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.FUA) !== 0;
  }

  /** The bio's data is where it belongs, or `errno` says why not. */
  onTransferred(bio: Bio, errno: number): void {
    if (errno === ERRNO.OK && needsSync(bio) && !this.usesDsync(bio)) this.sync.enqueue(bio);
    else if (errno !== ERRNO.OK || !this.tryStartWriteback(bio)) this.endBio(bio, errno);
  }

  /**
   * Nobody waits for the bio. One in so many ends only when those before it are on their way to the disk, so
   * that no more is written than the disk takes.
   */
  private tryStartWriteback(bio: Bio): boolean {
    if ((bio.flags & REQ_FLAG.BACKGROUND) === 0 || bio.op !== REQ_OP.WRITE) return false;
    if (!this.supportsWriteback || this.writebackRange.tryExtend(bio)) return false;
    const isStarted = this.engine.startWriteback(this, this.writebackRange, bio);
    this.writebackRange.resetTo(bio);
    return isStarted;
  }

  /** `errno`: what the disk had to say at once. */
  onWritebackComplete(bio: Bio, errno: number): void {
    const isUnsupported = errno === ERRNO.EINVAL || errno === ERRNO.EOPNOTSUPP;
    if (isUnsupported) this.supportsWriteback = false;
    this.endBio(bio, isUnsupported || errno === ERRNO.EINTR ? ERRNO.OK : errno);
  }

  endBio(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  consumeKernelErrors(done: () => void): void {
    this.sync.consumeKernelErrors(done);
  }

  completeBio(bio: Bio, errno: number): void {
    this.pending -= 1;
    this.holeMap.invalidateFor(bio.op);
    bio.error = errno;
    this.loop.defer(bio);
  }

  private transfer(bio: Bio): void {
    // Also for a write that goes to the ring: it would leave the folio dirty, and too large for good.
    const isSmallWrite = bio.op === REQ_OP.WRITE && bio.sectors * SECTOR_SIZE <= SMALL_WRITE_BYTES;
    if (isSmallWrite) this.folioSplitter?.beforeWrite(bio.sector * SECTOR_SIZE);
    if (!this.canTransferInline(bio)) this.engine.acquireOp().start(this, bio, 0);
    else if (this.engine.inlineBudgetBytes > 0) this.transferInline(bio);
    else {
      this.deferredBios.push(bio);
      if (this.deferredBios.length === 1) this.engine.deferDevice(this);
    }
  }

  /** Small enough, in one piece, and on the page cache. */
  private canTransferInline(bio: Bio): boolean {
    if (this.direct || bio.vecCount !== 1 || bio.sectors * SECTOR_SIZE > MAX_INLINE_BYTES) {
      return false;
    }
    if (bio.op === REQ_OP.READ) return this.supportsNowait;
    return bio.op === REQ_OP.WRITE && !this.isRemoteFs && this.engine.inlineWriteGate.mayWrite();
  }

  private transferInline(bio: Bio): void {
    const bytes = bio.sectors * SECTOR_SIZE;
    const vec = bio.vecs[0]!;
    const offset = bio.sector * SECTOR_SIZE;
    this.engine.inlineBudgetBytes -= bytes;
    const { iovec, memory } = this.engine;
    memory.setIovec(iovec, vec.page, vec.offset, bytes);
    const isRead = bio.op === REQ_OP.READ;
    const result = isRead ? this.readNowait(offset) : pwriteOne(this.fd, iovec, offset);
    if (result === bytes) this.onTransferred(bio, ERRNO.OK);
    // What is left, or what went wrong, is for the ring.
    else this.engine.acquireOp().start(this, bio, result > 0 ? result : 0);
  }

  /** Bytes read without waiting for the disk, or minus the errno. */
  private readNowait(offset: number): number {
    const result = preadNowait(this.fd, this.engine.iovec, offset);
    if (result === -ERRNO.EOPNOTSUPP) this.supportsNowait = false;
    return result;
  }
}

/** tmpfs, ramfs. */
const IN_MEMORY_FS_MAGICS = new Set([0x01021994, 0x858458f6]);
