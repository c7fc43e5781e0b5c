/*
 * Implements block devices on files and disks for the io_uring event loop of an I/O thread
 * (event-loop.ts).
 *
 * The thread serves many devices, so it must never wait for one of them. Only reads of cached data
 * are done inline, with a plain system call (daemon/host/data-path/page-cache.ts). They occupy the thread, so each
 * iteration of the event loop has a byte budget for them, and reads that exceed the budget are
 * deferred to a later iteration. All other I/O is submitted to the ring (disk-op.ts).
 *
 * No write can be done inline, not even with RWF_NOWAIT: ext4 rejects that flag for buffered writes,
 * and on a frozen filesystem pwritev2(2) blocks before the filesystem sees the flag.
 */

import { release } from 'node:os';

import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { Pool } from '../../../core/base/pool.ts';
import type { Clock } from '../../../core/base/ports.ts';
import { Ring as Queue } from '../../../core/base/ring.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { Extent } from '../../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import { createHoleMap, type HoleMap } from '../../host/os/hole-map.ts';
import {
  EXT4_SUPER_MAGIC,
  isInMemoryFilesystem,
  isRemoteFilesystem,
  XFS_SUPER_MAGIC,
  type Storage,
} from '../../host/os/filesystem.ts';
import { DiskOp, MAX_SEGMENTS } from './disk-op.ts';
import { SMALL_WRITE_BYTES, type FolioSplitter } from '../../host/data-path/folio-split.ts';
import { PageCache } from '../../host/data-path/page-cache.ts';
import { isKernelAtLeast } from '../../host/os/kernel-version.ts';
import type { SendPoolCall } from './pool-call.ts';
import { createBucketProbe } from './bucket-probe.ts';
import { SerializedFile, WriteTurns } from './write-turns.ts';
import { CallLimits, type CallLimit } from '../../host/files/call-limit.ts';
import { IOVEC_BYTES, type RingMemory } from '../../host/data-path/memory.ts';
import type { IoUring } from './ring.ts';
import { refineDiskErrno } from '../../host/files/block-device-info.ts';
import { checkMetadataWrite } from '../../host/files/truncation.ts';
import { bypassesCache } from '../../host/files/uncached-read.ts';
import { Zeroing } from '../../host/files/zeroing.ts';
import { DiskWriteCounter } from '../../host/files/disk-write-counter.ts';
import { SyncBatcher } from './sync-batcher.ts';
import { WritebackRange, WritebackOp } from './writeback.ts';

const MAX_INLINE_BYTES = 1024 * 1024;
/**
 * The number of bytes that one iteration reads inline before the loop sends the finished
 * replies. The limit ensures that read data is sent while it is still in the CPU cache, and that
 * its buffer is reused for the next request.
 */
const INLINE_BUDGET_BYTES = 256 * 1024;
/** The number of transfers that one thread has in the kernel for one filesystem or disk. */
const MAX_OPS_PER_STORAGE = 256;
/** The filesystems whose O_DIRECT writes io_uring does not serialize (FOP_DIO_PARALLEL_WRITE). */
const PARALLEL_DIO_FS_MAGICS = isKernelAtLeast(release(), 6, 4)
  ? [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC]
  : [];

/**
 * Holds what the devices of one thread share: the ring, the pools of operations and the inline
 * budget.
 */
export class UringEngine {
  readonly loop: Loop;
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /**
   * The number of bytes that may still be read inline in this iteration. May become
   * negative.
   */
  inlineBudgetBytes = INLINE_BUDGET_BYTES;
  readonly storageLimits = new CallLimits(MAX_OPS_PER_STORAGE);
  readonly writeTurns: WriteTurns;
  /** Set by the owner of the thread. Only needed with files on several filesystems, and for BLKDISCARD. */
  sendPoolCall: SendPoolCall | null = null;
  /** A single struct iovec, which every inline read reuses. */
  readonly iovec: Uint32Array;
  private readonly ops: Pool<DiskOp>;
  private readonly writebacks: Pool<WritebackOp>;
  /** Devices that have bios waiting for the inline budget of a later iteration. */
  private readonly deferredDevices = new Queue<UringDevice>(16);

  constructor(ring: IoUring, loop: Loop, memory: RingMemory, clock: Clock) {
    this.writeTurns = new WriteTurns(clock, createBucketProbe(ring));
    this.ring = ring;
    this.loop = loop;
    this.memory = memory;
    this.iovec = memory.allocateScratch(IOVEC_BYTES).words;
    // The pool has no limit, because the code that submits bios limits its own requests.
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

  /**
   * Starts writeback of `writebackRange`, and delays the completion of `bio` until the kernel has
   * submitted that range to the disk. Returns false if too many writebacks are in flight, which
   * leaves the range to the kernel's own writeback.
   */
  startWriteback(device: UringDevice, writebackRange: WritebackRange, bio: Bio): boolean {
    const writeback = this.writebacks.get();
    if (writeback === undefined) return false;
    writeback.start(device, writebackRange, bio);
    return true;
  }

  releaseWriteback(writeback: WritebackOp): void {
    this.writebacks.put(writeback);
  }

  deferDevice(device: UringDevice): void {
    this.deferredDevices.push(device);
  }

  get hasDeferred(): boolean {
    return this.deferredDevices.length > 0;
  }

  runDeferred(): void {
    this.inlineBudgetBytes = INLINE_BUDGET_BYTES;
    while (this.inlineBudgetBytes > 0) {
      const device = this.deferredDevices.shift();
      if (device === undefined) return;
      if (device.runNextDeferred()) this.deferredDevices.push(device);
    }
  }
}

/** Describes an open file or block device. The caller keeps ownership of the descriptors. */
export interface UringDeviceOptions {
  readonly name: string;
  readonly fd: number;
  /**
   * Additional open file descriptions of the same file, which allow concurrent syncs
   * (sync-batcher.ts).
   */
  readonly syncFds?: readonly number[];
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** True if the file was opened with O_DIRECT, for which io_uring submits I/O asynchronously. */
  readonly direct: boolean;
  /** A description with O_DIRECT for the background reads of a cached file, or -1. */
  readonly uncachedFd?: number;
  readonly storage: Storage;
}

/** A file or block device that is driven by io_uring. */
export class UringDevice implements BlockDevice {
  readonly name: string;
  sectors: number;
  limits: QueueLimits;
  readonly loop: Loop;
  readonly fd: number;
  readonly engine: UringEngine;
  /**
   * The sync error latch. It remembers a failed sync, because Linux drops the dirty pages and lets
   * the next sync succeed. All FLUSH and FUA bios then fail until a bio with REQ_FLAG.CLEAR_ERROR
   * has received the error. A mirror sets that flag to declare that it can recover the lost writes.
   */
  readonly syncError: SyncErrorLatch = new SyncErrorLatch(this);
  private readonly sync: SyncBatcher;
  readonly direct: boolean;
  /**
   * Splits large page cache folios, which make small ext4 writes slow. Null if the file does not
   * need this.
   */
  private folioSplitter: FolioSplitter | null;
  /** Null with O_DIRECT. */
  private readonly pageCache: PageCache | null;
  readonly uncachedFd: number;
  private readonly deferredBios = new Queue<Bio>(64);
  /** True for a network or FUSE filesystem, where even fstat(2) waits for a server. */
  private readonly isRemoteFs: boolean;
  /** True for a block device with O_DIRECT, the only case in which no filesystem takes part. */
  readonly isRawDisk: boolean;
  readonly storageLimit: CallLimit;
  private readonly storage: Storage;
  /** Null unless the kernel serializes the writes and fallocates of the file (write-turns.ts). */
  readonly serializedFile: SerializedFile | null;
  /**
   * True if the device uses the page cache and sync_file_range(2) can write that cache to a disk.
   */
  private supportsWriteback: boolean;
  /** The range of recent background writes for which writeback has not been started. */
  private readonly writebackRange = new WritebackRange();
  private readonly holeMap: HoleMap;
  private readonly diskWrites: DiskWriteCounter;
  readonly zeroing: Zeroing;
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
    const { fsMagic, isDisk, id } = options.storage;
    this.isRemoteFs = isRemoteFilesystem(fsMagic);
    this.isRawDisk = isDisk && this.direct;
    const isSerialized = !isDisk && !(this.direct && PARALLEL_DIO_FS_MAGICS.includes(fsMagic));
    this.storage = options.storage;
    this.serializedFile = isSerialized ? new SerializedFile(this.fd, id) : null;
    this.storageLimit = engine.storageLimits.get(id);
    this.supportsWriteback = !this.direct && !isInMemoryFilesystem(fsMagic);
    this.pageCache = this.direct ? null : new PageCache(options.fd, fsMagic);
    this.folioSplitter = this.pageCache?.createSplitter(options.sectors * SECTOR_SIZE) ?? null;
    const { syncFds = [], uncachedFd = -1 } = options;
    this.uncachedFd = uncachedFd;
    this.sync = new SyncBatcher(this, [options.fd, ...syncFds]);
    this.holeMap = createHoleMap(options.fd, options.storage);
    this.diskWrites = new DiskWriteCounter(options.fd);
    this.zeroing = this.createZeroing();
  }

  /* eslint-disable no-restricted-syntax -- runs once, apart from the message for each BLKDISCARD */
  private createZeroing(): Zeroing {
    const { engine, fd, storage } = this;
    return new Zeroing(this.limits, {
      discard: (sector, sectors, done) => {
        assert(engine.sendPoolCall !== null, 'the thread has no access to the thread pool');
        const [offset, bytes] = [sector * SECTOR_SIZE, sectors * SECTOR_SIZE];
        const call = { name: 'discard', storageId: storage.id, fd, offset, bytes } as const;
        engine.sendPoolCall(call, (result) => done(-result));
      },
      submit: (bio) => this.submit(bio),
      onZeroed: (bio, errno) => this.onTransferred(bio, errno),
      onDiscardsEnded: () => this.updateLimits(),
    });
  }
  /* eslint-enable no-restricted-syntax -- the rest is the normal path */

  private updateLimits(): void {
    this.limits = this.zeroing.narrow(this.limits);
  }

  extendTo(sectors: number): void {
    if (sectors <= this.sectors) return;
    this.sectors = sectors;
    this.folioSplitter = this.pageCache?.createSplitter(sectors * SECTOR_SIZE) ?? null;
  }

  get inFlight(): number {
    return this.pending;
  }

  /**
   * Starts a bio, which always completes later, on `loop`. A FLUSH joins the next sync, and any
   * other bio of zero length succeeds without I/O. The bio fails without I/O in these cases:
   *
   * - The bio is invalid for this device.
   * - A sync error is latched, and the bio is a FLUSH or has FUA or CLEAR_ERROR.
   * - The bio would write a mirror's metadata beyond the end of a truncated local file (SECTORS_MISSING).
   */
  submit(bio: Bio): void {
    this.pending += 1;
    let error = bioError(this, bio);
    if (error === 0 && !this.isRemoteFs) error = checkMetadataWrite(this.fd, bio);
    const isEmpty = bio.sectors === 0 && bio.op !== REQ_OP.FLUSH;
    if (!this.syncError.admit(bio) || error !== 0 || isEmpty) this.endBio(bio, error);
    else if (bio.op === REQ_OP.FLUSH) this.sync.enqueue(bio);
    else if (!this.zeroing.tryDiscard(bio)) this.transfer(bio);
  }

  /**
   * Returns a counter that increases while the underlying disk completes writes, so that a caller
   * can tell a slow flush from a hung one. Returns 0 with O_DIRECT, which has no cache to write
   * back, and on a remote filesystem, whose server's progress is unknown. The reads and writes of verified
   * discards count in any case, because those bios can queue for a long time.
   */
  progress(): number {
    const writes = this.direct || this.isRemoteFs ? 0 : this.diskWrites.count();
    return writes + (this.zeroing.verifiedDiscards?.completedTransfers ?? 0);
  }

  getAllocation(sector: number, sectors: number, run: Extent): void {
    this.holeMap.getAllocation(sector, sectors, run);
  }

  runNextDeferred(): boolean {
    const bio = this.deferredBios.shift();
    if (bio !== undefined) this.readInline(bio);
    return this.deferredBios.length > 0;
  }

  /**
   * Returns true if the bio is written and synced in one operation, with RWF_DSYNC. This applies to
   * FUA writes with O_DIRECT, where each write goes straight to the disk.
   */
  usesDsync(bio: Bio): boolean {
    return this.direct && bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.FUA) !== 0;
  }

  onTransferred(bio: Bio, errno: number): void {
    this.holeMap.endOp(bio.op);
    if (errno === ERRNO.EOPNOTSUPP) this.updateLimits();
    if (errno === ERRNO.OK && needsSync(bio) && !this.usesDsync(bio)) this.sync.enqueue(bio);
    else if (errno !== ERRNO.OK || !this.tryStartWriteback(bio))
      this.endBio(bio, refineDiskErrno(this.storage, errno));
  }

  /**
   * Adds a background write (REQ_FLAG.BACKGROUND, as in a resync) to the current writeback range.
   * If the write would make the range too large, this method starts writeback of the range and
   * begins a new range with the write. The bio then waits until the old range has been submitted to
   * the disk, which limits background writes to the speed of the disk.
   *
   * Returns true if the bio is waiting. Returns false, so that the caller must complete the bio, if
   * the bio is not a background write, the write was added to the current range, the device does
   * not support writeback, or too many writebacks are in flight.
   */
  private tryStartWriteback(bio: Bio): boolean {
    if ((bio.flags & REQ_FLAG.BACKGROUND) === 0 || bio.op !== REQ_OP.WRITE) return false;
    if (!this.supportsWriteback || this.writebackRange.tryExtend(bio)) return false;
    const isStarted = this.engine.startWriteback(this, this.writebackRange, bio);
    this.writebackRange.resetTo(bio);
    return isStarted;
  }

  /**
   * Completes the bio that waited for a writeback. `errno` is the result of sync_file_range(2).
   * EINVAL and EOPNOTSUPP disable further writebacks on this device. Those two errors and EINTR do
   * not fail the bio, but any other error does.
   */
  onWritebackComplete(bio: Bio, errno: number): void {
    const isUnsupported = errno === ERRNO.EINVAL || errno === ERRNO.EOPNOTSUPP;
    if (isUnsupported) this.supportsWriteback = false;
    this.endBio(bio, isUnsupported || errno === ERRNO.EINTR ? ERRNO.OK : errno);
  }

  /**
   * Completes a bio by way of the sync error latch, which calls `completeBio`. While the latch is
   * set, a FLUSH or FUA bio fails even if `errno` is 0, and a CLEAR_ERROR bio is held until the
   * latch clears and then fails with EIO.
   */
  endBio(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  /**
   * Syncs each open file description and ignores the results, so that none reports an old writeback
   * error later. The sync error latch calls this method before it clears.
   */
  consumeKernelErrors(done: () => void): void {
    this.sync.consumeKernelErrors(done);
  }

  /**
   * Stores the final result in the bio and queues its callback on `loop`. Only the sync error latch
   * calls this method.
   */
  completeBio(bio: Bio, errno: number): void {
    this.pending -= 1;
    bio.error = errno;
    this.loop.defer(bio);
  }

  private transfer(bio: Bio): void {
    // Split the folio before the write, because the kernel cannot split a folio once it is dirty.
    const isSmallWrite = bio.op === REQ_OP.WRITE && bio.sectors * SECTOR_SIZE <= SMALL_WRITE_BYTES;
    if (isSmallWrite) this.folioSplitter?.beforeWrite(bio.sector * SECTOR_SIZE);
    if (!this.canReadInline(bio)) this.engine.acquireOp().start(this, bio, 0);
    else if (this.engine.inlineBudgetBytes > 0) this.readInline(bio);
    else {
      this.deferredBios.push(bio);
      if (this.deferredBios.length === 1) this.engine.deferDevice(this);
    }
  }

  private canReadInline(bio: Bio): boolean {
    const isSmall = bio.vecCount === 1 && bio.sectors * SECTOR_SIZE <= MAX_INLINE_BYTES;
    const isCachedRead = bio.op === REQ_OP.READ && !bypassesCache(bio, this.uncachedFd);
    return isCachedRead && isSmall && this.pageCache?.isReadable === true;
  }

  private readInline(bio: Bio): void {
    const bytes = bio.sectors * SECTOR_SIZE;
    const vec = bio.vecs[0]!;
    this.engine.inlineBudgetBytes -= bytes;
    const { iovec, memory } = this.engine;
    memory.setIovec(iovec, vec.page, vec.offset, bytes);
    const doneBytes = this.pageCache!.read(iovec, bio.sector * SECTOR_SIZE, bytes);
    if (doneBytes === bytes) this.onTransferred(bio, ERRNO.OK);
    else this.engine.acquireOp().start(this, bio, doneBytes);
  }
}
