/*
 * Implements a block device on a file or disk with Node's fs functions, which run on libuv's thread
 * pool. A description is an open file description, the kernel object that each open(2) creates.
 *
 * open-file.ts creates these devices. If the caller asks for exclusive access, open-file.ts also
 * takes a lock on the file (or claims the disk), which the device holds until it is closed.
 *
 * An engine is the daemon's I/O backend, which the `--engine` option selects. The `node` engine
 * submits bios here. The `uring` engine does the I/O itself through io_uring
 * (daemon/engine/uring/engine.ts), and uses a FileDevice only to own the descriptors and the flock(2)
 * lock.
 */

import fs from 'node:fs';
import { promisify } from 'node:util';
import { assert } from '../../../core/base/assert.ts';
import { FALLOC_FL } from '../os/syscalls.ts';
import { ERRNO, toErrno } from '../../../core/base/errno.ts';
import { ignore, isSystemError } from '../../../core/base/expected-errors.ts';
import { Pool } from '../../../core/base/pool.ts';
import { Ring } from '../../../core/base/ring.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError } from '../../../core/block/device.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { Extent } from '../../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { toOpenError } from './open-error.ts';
import { nextOpenId } from './open-id.ts';
import { createHoleMap, type HoleMap } from '../os/hole-map.ts';
import { refineDiskErrno } from './block-device-info.ts';
import { checkMetadataWrite } from './truncation.ts';
import { DiskWriteCounter } from './disk-write-counter.ts';
import { POOL_LIMITS, type CallLimit, type LimitedCall } from './call-limit.ts';
import { isRemoteFilesystem, type Storage } from '../os/filesystem.ts';
import type { SystemCalls } from '../os/syscalls.ts';
import { Transfer } from './transfer.ts';
import { Interruptions } from './interruptions.ts';
import { bypassesCache, mayRepeatThroughCache } from './uncached-read.ts';
import { ZERO_CONTINUE, ZeroPlan } from './zero-plan.ts';
import { Zeroing } from './zeroing.ts';

/** Limits a transfer to 1 MiB, so that a large request is spread over several threads. */
const MAX_SECTORS_PER_BIO = 2048;
/** Limits an fallocate call to 1 GiB, so that no call occupies a thread for minutes. */
const MAX_ZERO_SECTORS_PER_BIO = 2097152;

const THREADPOOL_SIZE = Math.max(1, Number(process.env['UV_THREADPOOL_SIZE'] ?? 4) || 4);
/**
 * The maximum number of concurrent reads, writes and fallocate calls per device. The device's sync
 * uses one more thread. If the pool has at least three threads, the bios and the sync of a single
 * hung device therefore cannot occupy all of them, which leaves a thread for other devices and for
 * the superblock writes that mark the hung device as failed.
 *
 * The files of one filesystem also share a limit (call-limit.ts). The cap of six keeps one file
 * from using up that limit.
 */
const MAX_OPS = Math.max(1, Math.min(6, THREADPOOL_SIZE - 2));
const PREALLOCATED_OPS = 1;

/** Limits the time of the management calls on a file (legs/timeouts.ts). */
export interface CallTimeouts {
  /** @param progress returns a counter whose changes restart the timeout */
  runOnOpenLeg<T>(path: string, call: () => Promise<T>, progress?: () => number): Promise<T>;
}

const NO_TIMEOUTS: CallTimeouts = { runOnOpenLeg: (_, call) => call() };

export interface OpenedFile {
  readonly name: string;
  readonly loop: Loop;
  readonly fd: number;
  /**
   * A second open file description, with which the io_uring engine runs a concurrent sync. Linux
   * reports a writeback error once per description. If two syncs shared a description, one could
   * consume the error and the other would report lost data as durable.
   */
  readonly flushFd: number;
  /**
   * A third description, for a mirror's metadata. It has O_DSYNC, so a write syncs only its own
   * range of the file.
   */
  readonly metaFd: number;
  /** `flushFd` if that has O_DIRECT for background reads (uncached-read.ts), and otherwise -1. */
  readonly uncachedFd: number;
  /** True if `fd` has O_DIRECT (`cache=none`). */
  readonly direct: boolean;
  /** Reads cached data without the thread pool. Null with O_DIRECT. */
  readonly inlineReader: { tryRead(bio: Bio): boolean } | null;
  readonly sectors: number;
  readonly identity: string;
  readonly readOnly: boolean;
  readonly isBlockDevice: boolean;
  readonly canDiscard: boolean;
  /**
   * WRITE_ZEROES is `slow` if it needs a verified discard or a transfer of zeros by the kernel. With `none`,
   * the sender has to write the zeros.
   */
  readonly zeroes: 'fast' | 'slow' | 'none';
  readonly storage: Storage;
  /** False if the file has no directory entry, as a file opened through /proc/self/fd may not. */
  readonly isLinked: boolean;
  readonly logicalBlockSize: number;
  readonly syscalls: SystemCalls;
  /** Replaces the descriptors if `OpenFileOptions.defersWrites` has made them read-only. */
  allowWrites(): Promise<void>;
  /** Enlarges a regular file without syncing it. `undo` restores the original size. */
  extend(sizeBytes: number): Promise<void>;
  /** Returns the current size, which another process may have changed. */
  readSizeBytes(): Promise<number>;
  /** Closes the descriptors, which releases the flock(2) lock if one was taken. */
  release(): Promise<void>;
  /**
   * Like `release`, but first deletes a file that was created or shrinks a file that was extended.
   */
  undo(): Promise<void>;
}

/**
 * A file or block device whose I/O runs on libuv's thread pool and completes on `loop`.
 *
 * A sync covers all writes that completed before the sync started. FLUSH and FUA bios that arrive
 * during a sync therefore share the next one.
 *
 * After a failed sync, Linux drops the dirty pages and lets the next sync succeed, which would hide
 * the loss. The device therefore remembers the failure (`SyncErrorLatch`) and keeps failing every
 * FLUSH and FUA bio. The device returns to normal only when it has reported the failure to a bio
 * that has REQ_FLAG.CLEAR_ERROR. A mirror sets that flag on its bios to declare that it can recover
 * the lost writes.
 *
 * Buffered metadata writes (REQ_FLAG.META with FUA) do not wait for a sync of the whole file, which
 * can take minutes. They use a separate O_DSYNC description, one write at a time, because Linux
 * reports a writeback error only once per description.
 */
export class FileDevice implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  /**
   * A key that is equal for two devices exactly if they are the same file, regardless of their
   * paths.
   */
  readonly identity: string;
  /** Identifies this opening of the file. Reopening the same file yields a different number. */
  readonly openId = nextOpenId();
  /** The time limit for `runCall`, and therefore for all asynchronous methods. Bios have none. */
  timeouts = NO_TIMEOUTS;
  /** The calls of `runCall` that have not returned, including those that have timed out. */
  private readonly calls = new Set<Promise<unknown>>();
  private readonly file: OpenedFile;
  private currentLimits: QueueLimits;
  private currentSectors: number;
  private readonly ops: Pool<FileOp>;
  private isMetaBusy = false;
  /** Buffered metadata writes that wait for the one in flight (`isMetaBusy`). */
  private readonly metaWaiting = new Ring<Bio>(16);
  private readonly waiting = new Ring<Bio>(64);
  private inFlightCount = 0;
  private isClosed = false;

  private isSyncRunning = false;
  private readonly syncError: SyncErrorLatch = new SyncErrorLatch(this);
  private readonly diskWrites: DiskWriteCounter;
  /**
   * The bios that the running sync covers. `nextSyncBios` holds those that arrived after the sync
   * started.
   */
  private readonly currentSyncBios = new Ring<Bio>(64);
  private readonly nextSyncBios = new Ring<Bio>(64);
  private readonly syncDone: (error: NodeJS.ErrnoException | null) => void;
  private readonly holeMap: HoleMap;
  private readonly startFdatasync: LimitedCall;
  readonly storage: Storage;
  private readonly storageLimit: CallLimit;
  /** True for a network or FUSE filesystem, where even fstat(2) waits for a server. */
  private readonly isRemoteFs: boolean;
  /** True for a regular file on a local filesystem, where fstat(2) needs no I/O. */
  private readonly isLocalFile: boolean;
  /** True if the file is local and had a directory entry when it was opened. */
  private readonly wasLinked: boolean;
  readonly zeroing: Zeroing;

  constructor(file: OpenedFile) {
    this.name = file.name;
    this.currentSectors = file.sectors;
    this.loop = file.loop;
    this.identity = file.identity;
    this.file = file;
    this.currentLimits = computeQueueLimits(file);
    this.zeroing = this.createZeroing();
    this.storage = file.storage;
    this.storageLimit = POOL_LIMITS.get(file.storage.id);
    this.isRemoteFs = isRemoteFilesystem(file.storage.fsMagic);
    this.isLocalFile = !file.isBlockDevice && !this.isRemoteFs;
    this.wasLinked = this.isLocalFile && file.isLinked;
    this.holeMap = createHoleMap(file.fd, file.storage);
    this.diskWrites = new DiskWriteCounter(file.fd);
    this.ops = new Pool(PREALLOCATED_OPS, MAX_OPS, () => new FileOp(this, file));
    this.startFdatasync = { onTurn: () => fs.fdatasync(file.fd, this.syncDone) };
    this.syncDone = (error) => {
      this.storageLimit.release();
      this.onSyncComplete(error === null ? ERRNO.OK : toErrno(error));
    };
  }

  private createZeroing(): Zeroing {
    const { file } = this;
    return new Zeroing(this.currentLimits, {
      discard: (sector, sectors, done) =>
        void this.storageLimit
          .run(() =>
            file.syscalls.discard(file.fd, sectorsToBytes(sector), sectorsToBytes(sectors)),
          )
          .then(done),
      submit: (bio) => this.start(bio),
      onZeroed: (bio, errno) => this.syncOrEnd(bio, errno),
      onDiscardsEnded: () => this.updateLimits(),
    });
  }

  private updateLimits(): void {
    this.currentLimits = this.zeroing.narrow(this.currentLimits);
  }

  /** Returns the size as of opening, or as of the last `refreshSize` or `extend`. */
  get sectors(): number {
    return this.currentSectors;
  }

  /**
   * Returns the result of `call`, which may use the descriptor. The descriptor stays open until `call`
   * has finished, even after a timeout, so that a late step cannot reach another file.
   * @param options `isSync` keeps waiting while the disk makes writeback progress
   * @throws ControlError with code `io` if the call times out or the file is closed
   */
  async runCall<T>(call: (fd: number) => Promise<T>, { isSync = false } = {}): Promise<T> {
    if (this.isClosed) throw new ControlError('io', `leg ${this.name} has been closed`);
    const start = (): Promise<T> => {
      const result = call(this.file.fd);
      const forget = (): boolean => this.calls.delete(result);
      this.calls.add(result);
      result.then(forget, forget);
      return result;
    };
    return this.timeouts.runOnOpenLeg(this.name, start, isSync ? () => this.progress() : undefined);
  }

  /**
   * Must precede the first write, and the use of the descriptors by an engine, if the device was opened
   * with `defersWrites`.
   * @throws ControlError if the disk cannot be opened for writing
   */
  async allowWrites(): Promise<void> {
    if (!this.file.isBlockDevice) return;
    await this.runCall(() =>
      this.file.allowWrites().catch((error: unknown) => {
        throw new ControlError('io', `leg ${toOpenError(this.name, error).message}`);
      }),
    );
  }

  fsync(): Promise<void> {
    return this.runCall((fd) => promisify(fs.fsync)(fd), { isSync: true });
  }

  /** Returns the present size of the file, without changing the size of the device. */
  async readCurrentSectors(): Promise<number> {
    return Math.floor((await this.runCall(() => this.file.readSizeBytes())) / SECTOR_SIZE);
  }

  /**
   * Enlarges the device if the file has grown. If the file has shrunk, the device keeps its size
   * and reads of the missing range fail.
   */
  async refreshSize(): Promise<void> {
    const sectors = await this.readCurrentSectors();
    if (sectors > this.currentSectors) this.currentSectors = sectors;
  }

  /**
   * Returns true if the file has become smaller than the device. Always false for block devices and
   * for remote filesystems, where the check could block.
   */
  isTruncated(): boolean {
    const size = this.isLocalFile ? this.tryFstat()?.size : undefined;
    return size !== undefined && size < sectorsToBytes(this.currentSectors);
  }

  /**
   * Returns true if the file has been unlinked, so that its data will be lost when it is closed.
   * Like `isTruncated`, this checks only local regular files.
   */
  isDeleted(): boolean {
    return this.wasLinked && this.tryFstat()?.nlink === 0;
  }

  /**
   * Returns the file's status, or undefined if the file is closed or fstat(2) fails. The call is
   * synchronous, because waking a pool thread for it would be most of the work of an idle daemon.
   */
  private tryFstat(): fs.Stats | undefined {
    if (this.isClosed) return undefined;
    try {
      // eslint-disable-next-line no-restricted-syntax -- reads the cached inode of a local file
      return fs.fstatSync(this.file.fd);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      // Ignore a failure of fstat(2), because it means that the filesystem has failed, and reads
      // and writes will report that.
      return undefined;
    }
  }

  get canExtend(): boolean {
    return !this.file.isBlockDevice;
  }

  /**
   * Enlarges the file to `sectors`. `abandon` restores the original size.
   * @throws OpenError if the file cannot be enlarged; ControlError after a timeout
   */
  async extend(sectors: number): Promise<void> {
    assert(this.canExtend, 'a block device cannot be extended');
    try {
      await this.runCall(() => this.file.extend(sectorsToBytes(sectors)));
      await this.fsync();
    } catch (error) {
      throw error instanceof ControlError ? error : toOpenError(this.name, error);
    }
    this.currentSectors = sectors;
  }

  /**
   * Allocates the sectors [startSector, endSector) without changing the file's content, or by default
   * its size. Resolves to 0 or an errno. The timeout applies to each GiB.
   * @throws ControlError after a timeout
   */
  async allocate(
    startSector: number,
    endSector: number,
    mode: number = FALLOC_FL.KEEP_SIZE,
  ): Promise<number> {
    const { syscalls } = this.file;
    for (let sector = startSector; sector < endSector; sector += MAX_ZERO_SECTORS_PER_BIO) {
      const offset = sectorsToBytes(sector);
      const bytes = sectorsToBytes(Math.min(endSector - sector, MAX_ZERO_SECTORS_PER_BIO));
      const errno = await this.runCall(
        (fd) =>
          new Promise<number>((done) => syscalls.fallocateAsync(fd, mode, offset, bytes, done)),
      );
      if (errno !== ERRNO.OK) return errno;
    }
    return ERRNO.OK;
  }

  /**
   * Returns the queue limits, which change if the filesystem or disk turns out not to support an operation.
   */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  /**
   * Returns the descriptor, for an engine that does the I/O itself. This device still owns and
   * closes it.
   */
  get fd(): number {
    return this.file.fd;
  }

  get syncFds(): readonly number[] {
    return [this.file.flushFd, this.file.metaFd];
  }

  get isDirect(): boolean {
    return this.file.direct;
  }

  get uncachedFd(): number {
    return this.file.uncachedFd;
  }

  get inFlight(): number {
    return this.inFlightCount;
  }

  /**
   * Returns a counter that increases while the underlying disk completes writes, so that a caller
   * can tell a slow flush from a hung one. Returns 0 with O_DIRECT, which has no cache to write
   * back, and on a remote filesystem, whose server's progress is unknown. The reads and writes of verified
   * discards count in any case, because those bios can queue for a long time.
   */
  progress(): number {
    const writes = this.isClosed || this.isDirect || this.isRemoteFs ? 0 : this.diskWrites.count();
    return writes + (this.zeroing.verifiedDiscards?.completedTransfers ?? 0);
  }

  /**
   * Starts a bio, which always completes later, on `loop`. A FLUSH joins the next sync, and any
   * other bio of zero length succeeds without I/O. The bio fails without I/O in these cases:
   *
   * - The bio is invalid for this device.
   * - A sync error is latched, and the bio is a FLUSH or has FUA or CLEAR_ERROR (EIO).
   * - The bio would write metadata beyond the end of a truncated local file (SECTORS_MISSING).
   */
  submit(bio: Bio): void {
    assert(!this.isClosed, 'a bio for a closed file');
    this.start(bio);
  }

  private start(bio: Bio): void {
    this.inFlightCount += 1;
    let error = bioError(this, bio);
    if (error === 0 && !this.isRemoteFs) error = checkMetadataWrite(this.file.fd, bio);
    const isEmpty = bio.sectors === 0 && bio.op !== REQ_OP.FLUSH;
    if (!this.syncError.admit(bio) || error !== 0 || isEmpty) this.endBio(bio, error);
    else if (bio.op === REQ_OP.FLUSH) this.queueSync(bio);
    else if (this.isMetaBusy && this.isBufferedMetaWrite(bio)) this.metaWaiting.push(bio);
    else if (this.tryReadInline(bio)) this.endBio(bio, ERRNO.OK);
    else if (!this.zeroing.tryDiscard(bio)) this.transfer(bio);
  }

  private tryReadInline(bio: Bio): boolean {
    const { inlineReader, uncachedFd } = this.file;
    return inlineReader !== null && !bypassesCache(bio, uncachedFd) && inlineReader.tryRead(bio);
  }

  getAllocation(sector: number, sectors: number, run: Extent): void {
    this.holeMap.getAllocation(sector, sectors, run);
  }

  /**
   * Closes the file and releases any flock(2) lock. No bio may be in flight, and the caller must
   * flush beforehand. A file that does not respond is closed in the background.
   */
  async close(): Promise<void> {
    // Only a timeout can fail the wait, because `release` ignores errors.
    await this.closeWhenIdle(() => this.file.release()).catch(ignore(isControlError));
  }

  /**
   * Closes the file, and undoes its creation or extension. A caller uses this when a later step has
   * failed, so that the failed command leaves nothing behind.
   */
  async abandon(): Promise<void> {
    await this.closeWhenIdle(() => this.file.undo());
  }

  private closeWhenIdle(close: () => Promise<void>): Promise<void> {
    assert(!this.isClosed, 'a file closed twice');
    const ownBios = this.zeroing.verifiedDiscards?.transfersInFlight ?? 0;
    assert(this.inFlightCount - ownBios <= this.calls.size, 'a file closed with I/O in flight');
    this.isClosed = true;
    const closed = Promise.allSettled(this.calls).then(close);
    // After a timeout, nothing else handles an error.
    void Promise.allSettled([closed]);
    return this.timeouts.runOnOpenLeg(this.name, () => closed);
  }

  /**
   * Recycles a finished FileOp and starts the next waiting bio. Then completes `bio`, or queues the
   * sync that a successful FUA write needs. After EOPNOTSUPP, also updates `limits`, so that the
   * device stops advertising the unsupported operation.
   */
  onOpComplete(op: FileOp, bio: Bio, errno: number): void {
    this.ops.put(op);
    this.holeMap.endOp(bio.op);
    this.storageLimit.release();
    const next = this.waiting.shift();
    if (next !== undefined) this.startOp(next);
    if (errno === ERRNO.EOPNOTSUPP) this.updateLimits();
    if (this.isBufferedMetaWrite(bio)) this.onMetaWriteComplete(bio, errno);
    else this.syncOrEnd(bio, errno);
  }

  private syncOrEnd(bio: Bio, errno: number): void {
    if (errno === 0 && needsSync(bio)) this.queueSync(bio);
    else this.endBio(bio, errno);
  }

  /**
   * Returns true if the bio must be written through the O_DSYNC description: the bio is a metadata
   * write with FUA, and the file does not use O_DIRECT.
   *
   * A metadata write without FUA must not use that description. An O_DSYNC write can fail with the
   * writeback error of other data in the file, and Linux reports that error only once per
   * description. The sender of a FUA write treats a failure as a failed sync, but the sender of a
   * plain write would not realize that earlier writes were lost.
   */
  private isBufferedMetaWrite(bio: Bio): boolean {
    const isMeta = bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.META) !== 0;
    return isMeta && needsSync(bio) && !this.file.direct;
  }

  /**
   * Completes a metadata write, which needs no further sync, and starts the next one. An error is
   * latched as a sync error, because it may be the writeback error of other data that is now lost
   * (`generic_write_sync`). ENOSPC is left to the next sync, which reports it if it was such an error.
   */
  private onMetaWriteComplete(bio: Bio, errno: number): void {
    if (errno !== ERRNO.OK && errno !== ERRNO.ENOSPC) this.syncError.set(errno);
    this.endBio(bio, errno);
    this.isMetaBusy = false;
    const next = this.metaWaiting.shift();
    if (next !== undefined) this.transfer(next);
  }

  private transfer(bio: Bio): void {
    if (this.isBufferedMetaWrite(bio)) this.isMetaBusy = true;
    if (this.ops.isEmpty) this.waiting.push(bio);
    else this.startOp(bio);
  }

  private startOp(bio: Bio): void {
    const op = this.ops.get();
    assert(op !== undefined, 'no file operation object is available');
    const { fd, metaFd, uncachedFd } = this.file;
    if (bypassesCache(bio, uncachedFd)) op.init(bio, uncachedFd);
    else op.init(bio, this.isBufferedMetaWrite(bio) ? metaFd : fd);
    this.storageLimit.acquire(op);
  }

  /**
   * Completes a bio by way of the sync error latch, which calls `completeBio`. While the latch is
   * set, a FLUSH or FUA bio fails even if `errno` is 0, and a CLEAR_ERROR bio is held until the
   * latch clears and then fails.
   */
  private endBio(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  /**
   * Syncs `fd` and `metaFd` and ignores the results, so that neither reports an old writeback error
   * later. The sync error latch calls this method before it clears.
   */
  consumeKernelErrors(done: () => void): void {
    fs.fdatasync(this.file.fd, () => fs.fdatasync(this.file.metaFd, () => done()));
  }

  /**
   * Stores the final result in the bio and queues its callback on `loop`. Only the sync error latch
   * calls this method.
   */
  completeBio(bio: Bio, errno: number): void {
    assert(this.inFlightCount > 0, 'a bio completed twice');
    this.inFlightCount -= 1;
    bio.error = errno;
    this.loop.defer(bio);
  }

  private queueSync(bio: Bio): void {
    if (this.syncError.isSet) {
      this.endBio(bio, ERRNO.OK);
      return;
    }
    this.nextSyncBios.push(bio);
    if (!this.isSyncRunning) this.startSync();
  }

  private startSync(): void {
    assert(!this.isSyncRunning && this.currentSyncBios.length === 0, 'one sync at a time');
    this.isSyncRunning = true;
    for (let bio = this.nextSyncBios.shift(); bio !== undefined; bio = this.nextSyncBios.shift()) {
      this.currentSyncBios.push(bio);
    }
    this.storageLimit.acquire(this.startFdatasync);
  }

  /**
   * Latches the error of a failed sync, and completes the bios that the sync covered. If more bios
   * are waiting, starts their sync unless an error is latched. The latch supplies the error of
   * every bio that ends while it is set.
   */
  private onSyncComplete(errno: number): void {
    this.isSyncRunning = false;
    if (errno !== 0) this.syncError.set(errno);
    for (
      let bio = this.currentSyncBios.shift();
      bio !== undefined;
      bio = this.currentSyncBios.shift()
    ) {
      this.endBio(bio, ERRNO.OK);
    }
    if (this.nextSyncBios.length === 0) return;
    if (!this.syncError.isSet) {
      this.startSync();
      return;
    }
    for (let bio = this.nextSyncBios.shift(); bio !== undefined; bio = this.nextSyncBios.shift()) {
      this.endBio(bio, ERRNO.OK);
    }
  }
}

/**
 * Executes one READ, WRITE, DISCARD or WRITE_ZEROES at a time. Instances and their callbacks are
 * reused.
 */
class FileOp implements LimitedCall {
  private bio: Bio | null = null;
  private fd = -1;
  private readonly device: FileDevice;
  private readonly file: OpenedFile;
  private readonly transfer = new Transfer();
  private readonly interruptions = new Interruptions();
  private readonly zeroPlan = new ZeroPlan();
  private readonly transferDone: (error: NodeJS.ErrnoException | null, bytes: number) => void;
  private readonly zeroDone: (errno: number) => void;

  constructor(device: FileDevice, file: OpenedFile) {
    this.device = device;
    this.file = file;
    this.transferDone = (error, bytes) => {
      this.onTransferred(error, bytes);
    };
    this.zeroDone = (errno) => {
      if (this.interruptions.mayRetry(errno)) this.continueZeroing(ZERO_CONTINUE);
      else this.continueZeroing(this.zeroPlan.next(errno, device.zeroing.unsupportedModes));
    };
  }

  init(bio: Bio, fd: number): void {
    assert(this.bio === null, 'a file op is in use');
    this.bio = bio;
    this.fd = fd;
    this.interruptions.reset();
  }

  private get isUncached(): boolean {
    return this.fd === this.file.uncachedFd;
  }

  onTurn(): void {
    const { bio, fd } = this;
    assert(bio !== null, 'a file operation has no bio');
    if (hasData(bio.op)) {
      this.transfer.begin(bio, this.file.direct || this.isUncached);
      this.transfer.start(fd, bio, this.transferDone);
    } else {
      this.continueZeroing(this.zeroPlan.begin(bio, this.device.zeroing.unsupportedModes));
    }
  }

  private onTransferred(error: NodeJS.ErrnoException | null, bytes: number): void {
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    if (error !== null) {
      const errno = toErrno(error);
      if (this.isUncached && mayRepeatThroughCache(errno)) {
        this.fd = this.file.fd;
        this.transfer.begin(bio, false);
      } else if (!this.interruptions.mayRetry(errno)) {
        this.finish(errno);
        return;
      }
    } else if (bytes === 0) {
      // Fail the bio if the call transferred zero bytes, because that means end of file: the file
      // has been truncated.
      this.finish(ERRNO.SECTORS_MISSING);
      return;
    } else if (!this.transfer.advance(bio, bytes)) {
      this.finish(ERRNO.OK);
      return;
    }
    this.transfer.start(this.fd, bio, this.transferDone);
  }

  private continueZeroing(result: number): void {
    const { fd, syscalls } = this.file;
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    if (result !== ZERO_CONTINUE) {
      this.finish(result);
      return;
    }
    const offset = sectorsToBytes(bio.sector);
    const length = sectorsToBytes(bio.sectors);
    syscalls.fallocateAsync(fd, this.zeroPlan.mode, offset, length, this.zeroDone);
  }

  private finish(errno: number): void {
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    this.bio = null;
    this.device.onOpComplete(this, bio, refineDiskErrno(this.device.storage, errno));
  }
}

function computeQueueLimits(file: OpenedFile): QueueLimits {
  return {
    ...DEFAULT_LIMITS,
    logicalBlockSize: file.logicalBlockSize,
    maxSectors: MAX_SECTORS_PER_BIO,
    maxDiscardSectors: file.canDiscard ? MAX_ZERO_SECTORS_PER_BIO : 0,
    maxWriteZeroesSectors: file.zeroes === 'none' ? 0 : MAX_ZERO_SECTORS_PER_BIO,
    slowZeroes: file.zeroes !== 'fast',
    isDisk: file.isBlockDevice,
    discardZeroes: file.canDiscard,
    readOnly: file.readOnly,
  };
}
