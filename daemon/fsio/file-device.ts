import fs from 'node:fs';
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { Pool } from '../../core/base/pool.ts';
import { Ring } from '../../core/base/ring.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { bioError } from '../../core/block/device.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { DEFAULT_LIMITS, toFlushErrno } from '../../core/block/limits.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { EXTENT_FLAG, type Extent } from '../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../core/block/sync-error-latch.ts';
import { toErrno } from '../os/system-error.ts';
import { toOpenError } from './open-error.ts';
import { nextOpenId } from './open-id.ts';
import { HoleMap } from '../os/hole-map.ts';
import { isMetadataWritePastEof } from './truncation.ts';
import { DiskWriteCounter } from './disk-write-counter.ts';
import { getFilesystemMagic, isRemoteFilesystem } from '../os/filesystem.ts';
import { SEEK, type SystemCalls } from '../os/syscalls.ts';
import { Transfer } from './transfer.ts';
import { ZERO_CONTINUE, ZeroPlan } from './zero-plan.ts';
import type { UnsupportedFallocModes } from './zero-plan.ts';

/** Longest transfer: 1 MiB, so that a long request is spread over several threads. */
const MAX_SECTORS_PER_BIO = 2048;
/** Longest fallocate: 1 GiB, so that none keeps its thread for minutes. */
const MAX_ZERO_SECTORS_PER_BIO = 2097152;

/**
 * Transfers of one device that libuv has at once. With its sync they leave a thread free: one that does
 * not answer must not keep the others, and the record of who is in sync, from being served. Never more than
 * six, so that a larger pool has room for several that do not answer.
 */
const THREADPOOL_SIZE = Math.max(1, Number(process.env['UV_THREADPOOL_SIZE'] ?? 4) || 4);
const MAX_OPS = Math.max(1, Math.min(6, THREADPOOL_SIZE - 2));
const PREALLOCATED_OPS = 1;

/** What openFileDevice has found out about the file. */
export interface OpenedFile {
  readonly name: string;
  readonly loop: Loop;
  readonly fd: number;
  /**
   * A second open file description, for a second sync at a time (io_uring). Linux tells a write-back
   * error once to each description: two fdatasync on one could share one error, and the other
   * would call lost data durable.
   */
  readonly flushFd: number;
  /** And a third one, for metadata alone: with O_DSYNC a write makes its own range durable, and not all of the file. */
  readonly metaFd: number;
  /** `cache=none`: opened with O_DIRECT. */
  readonly direct: boolean;
  readonly sectors: number;
  readonly identity: string;
  readonly readOnly: boolean;
  readonly isBlockDevice: boolean;
  readonly logicalBlockSize: number;
  readonly unsupportedModes: UnsupportedFallocModes;
  readonly syscalls: SystemCalls;
  /** Makes a regular file longer; `undo` cuts it again. */
  extend(sizeBytes: number): Promise<void>;
  /** How long it is now: somebody may have made it longer. */
  readSizeBytes(): Promise<number>;
  /** Closes the descriptors, and so drops the lock. */
  release(): Promise<void>;
  /** The same, but takes back a creation first. */
  undo(): Promise<void>;
}

/**
 * A file or a block device through Node's fs: libuv's threads do the work, the loop tells the ends.
 * Buffered I/O.
 *
 * A sync covers every write that ended before it began, so FLUSH and FUA bios that come while one
 * runs share the next. A failed sync sets a `SyncErrorLatch`, which decides the result of the following ones.
 *
 * Metadata (REQ_FLAG.META) does not wait for that, as it may take minutes: it has a description of its own, and one
 * write there at a time, for Linux tells an error once.
 */
export class FileDevice implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  /** Equal for two devices if and only if they are the same file, whatever their paths. */
  readonly identity: string;
  readonly openId = nextOpenId();
  private readonly file: OpenedFile;
  private currentLimits: QueueLimits;
  private currentSectors: number;
  private readonly ops: Pool<FileOp>;
  private isMetaBusy = false;
  private readonly metaWaiting = new Ring<Bio>(16);
  /** Bios for which there was no op. */
  private readonly waiting = new Ring<Bio>(64);
  private inFlightCount = 0;
  private isClosed = false;

  private isSyncRunning = false;
  private readonly syncError: SyncErrorLatch = new SyncErrorLatch(this);
  private readonly diskWrites: DiskWriteCounter;
  /** Bios whose end the running sync decides, and those that came after it had begun. */
  private readonly currentSyncBios = new Ring<Bio>(64);
  private readonly nextSyncBios = new Ring<Bio>(64);
  private readonly syncDone: (error: NodeJS.ErrnoException | null) => void;
  private readonly holeMap = new HoleMap();
  /** Asked once: a server that has stopped answers nothing, and this thread would wait with it. */
  private readonly isRemoteFs: boolean;
  /** Where its data is can be asked, and is answered at once. */
  private readonly isLocalFile: boolean;
  /** One that was opened through /proc/self/fd may never have had any. */
  private readonly wasLinked: boolean;

  constructor(file: OpenedFile) {
    this.name = file.name;
    this.currentSectors = file.sectors;
    this.loop = file.loop;
    this.identity = file.identity;
    this.file = file;
    this.currentLimits = computeQueueLimits(file);
    this.isRemoteFs = isRemoteFilesystem(getFilesystemMagic(file.fd));
    this.isLocalFile = !file.isBlockDevice && !this.isRemoteFs;
    this.wasLinked = this.isLocalFile && fs.fstatSync(file.fd).nlink > 0;
    this.diskWrites = new DiskWriteCounter(file.fd);
    this.ops = new Pool(PREALLOCATED_OPS, MAX_OPS, () => new FileOp(this, file));
    this.syncDone = (error) => {
      this.onSyncComplete(error === null ? ERRNO.OK : toFlushErrno(toErrno(error)));
    };
  }

  /** As of its opening, or of the last `lookAgain`. */
  get sectors(): number {
    return this.currentSectors;
  }

  async readCurrentSectors(): Promise<number> {
    return Math.floor((await this.file.readSizeBytes()) / SECTOR_SIZE);
  }

  /** A file that has grown: its device has too. One that has shrunk stays as it was, and says EIO there. */
  async refreshSize(): Promise<void> {
    const sectors = await this.readCurrentSectors();
    if (sectors > this.currentSectors) this.currentSectors = sectors;
  }

  /** Somebody has made the file shorter. Not asked of one that a process or a network stands behind. */
  isTruncated(): boolean {
    const size = this.isLocalFile ? this.tryFstat()?.size : undefined;
    return size !== undefined && size < sectorsToBytes(this.currentSectors);
  }

  /** The last name of the file is gone, and with its last descriptor the file is. Asked as `isCut` is. */
  isDeleted(): boolean {
    return this.wasLinked && this.tryFstat()?.nlink === 0;
  }

  /** Answered at once: to wake a thread for it would be most of what an idle daemon does. */
  private tryFstat(): fs.Stats | undefined {
    if (this.isClosed) return undefined;
    try {
      return fs.fstatSync(this.file.fd);
    } catch {
      // Its file system is dead: what is read and written there says so.
      return undefined;
    }
  }

  /** Block devices have the length they have. */
  get canExtend(): boolean {
    return !this.file.isBlockDevice;
  }

  /**
   * Makes the file longer; `abandon` cuts it again.
   * @throws OpenError
   */
  async extend(sectors: number): Promise<void> {
    assert(this.canExtend, 'a block device cannot be extended');
    try {
      await this.file.extend(sectorsToBytes(sectors));
    } catch (error) {
      throw toOpenError(this.name, error);
    }
    this.currentSectors = sectors;
  }

  /** Shrinks when the file system turns out not to support an operation. */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  /** The open descriptor, for an engine that moves the data itself; it stays ours to close. */
  get fd(): number {
    return this.file.fd;
  }

  /** Further descriptions of the file, for syncs beside each other. */
  get syncFds(): readonly number[] {
    return [this.file.flushFd, this.file.metaFd];
  }

  /** Opened with O_DIRECT. */
  get isDirect(): boolean {
    return this.file.direct;
  }

  /** Bios that have not ended. */
  get inFlight(): number {
    return this.inFlightCount;
  }

  /** With O_DIRECT there is no cache, and a file system that is far away does not say what its server has. */
  progress(): number {
    return this.isClosed || this.isDirect || this.isRemoteFs ? 0 : this.diskWrites.count();
  }

  submit(bio: Bio): void {
    assert(!this.isClosed, 'a bio for a closed file');
    this.inFlightCount += 1;
    this.holeMap.invalidateFor(bio.op);
    const error = bioError(this, bio);
    const isEmpty = bio.sectors === 0 && bio.op !== REQ_OP.FLUSH;
    if (!this.syncError.admit(bio) || error !== 0 || isEmpty) this.endBio(bio, error);
    else if (bio.op === REQ_OP.FLUSH) this.queueSync(bio);
    else if (!this.isRemoteFs && isMetadataWritePastEof(this.file.fd, bio))
      this.endBio(bio, ERRNO.ENXIO);
    else if (this.isMetaBusy && this.isBufferedMetaWrite(bio)) this.metaWaiting.push(bio);
    else this.transfer(bio);
  }

  /** Of a block device, and where the question might wait, all is data. */
  getAllocation(sector: number, sectors: number, run: Extent): void {
    const { fd, syscalls } = this.file;
    if (!this.isLocalFile) run.set(sectors, EXTENT_FLAG.DATA);
    else this.holeMap.getAllocation(syscalls, fd, sector, sectors, run);
  }

  /** Sectors from..to-1 are a hole, as after the file was made longer; asked where nobody else waits. */
  async isHole(from: number, to: number): Promise<boolean> {
    const { fd, syscalls } = this.file;
    const data = await syscalls.lseekAsync(fd, from * SECTOR_SIZE, SEEK.DATA);
    // No data at all behind it, or behind all of it.
    return data === -ERRNO.ENXIO || data >= to * SECTOR_SIZE;
  }

  /** Only while nothing is in flight. Drops the lock; flushes nothing: that is the owner's to do. */
  async close(): Promise<void> {
    this.markClosed();
    await this.file.release();
  }

  /**
   * Closes, and takes back what was made since the opening, the file or its new end: for an owner whose
   * next step failed, so that a refused command leaves nothing behind.
   */
  async abandon(): Promise<void> {
    this.markClosed();
    await this.file.undo();
  }

  private markClosed(): void {
    assert(!this.isClosed, 'a file closed twice');
    assert(this.inFlightCount === 0, 'a file closed with I/O in flight');
    this.isClosed = true;
  }

  /** An op has ended with `errno`; called by libuv. */
  onOpComplete(op: FileOp, bio: Bio, errno: number): void {
    this.ops.put(op);
    const next = this.waiting.shift();
    if (next !== undefined) this.startOp(next);
    if (errno === ERRNO.EOPNOTSUPP) this.currentLimits = computeQueueLimits(this.file);
    if (this.isBufferedMetaWrite(bio)) this.onMetaWriteComplete(bio, errno);
    else if (errno === 0 && needsSync(bio)) this.queueSync(bio);
    else this.endBio(bio, errno);
  }

  /** Requires FUA, because the sender of a plain write would not treat its error as a failed sync. */
  private isBufferedMetaWrite(bio: Bio): boolean {
    const isMeta = bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.META) !== 0;
    return isMeta && needsSync(bio) && !this.file.direct;
  }

  /** Durable, or not. An error may be that of other data, which is not there to be synced any more. */
  private onMetaWriteComplete(bio: Bio, errno: number): void {
    if (errno === ERRNO.EIO) this.syncError.set();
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
    op.begin(bio, this.isBufferedMetaWrite(bio) ? this.file.metaFd : this.file.fd);
  }

  private endBio(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  consumeKernelErrors(done: () => void): void {
    fs.fdatasync(this.file.fd, () => fs.fdatasync(this.file.metaFd, () => done()));
  }

  completeBio(bio: Bio, errno: number): void {
    assert(this.inFlightCount > 0, 'a bio completed twice');
    this.inFlightCount -= 1;
    this.holeMap.invalidateFor(bio.op);
    bio.error = errno;
    this.loop.defer(bio);
  }

  private queueSync(bio: Bio): void {
    if (this.syncError.isSet) {
      this.endBio(bio, ERRNO.EIO);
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
    fs.fdatasync(this.file.fd, this.syncDone);
  }

  private onSyncComplete(errno: number): void {
    this.isSyncRunning = false;
    if (errno !== 0) this.syncError.set();
    for (
      let bio = this.currentSyncBios.shift();
      bio !== undefined;
      bio = this.currentSyncBios.shift()
    ) {
      this.endBio(bio, errno);
    }
    if (this.nextSyncBios.length === 0) return;
    if (!this.syncError.isSet) {
      this.startSync();
      return;
    }
    for (let bio = this.nextSyncBios.shift(); bio !== undefined; bio = this.nextSyncBios.shift()) {
      this.endBio(bio, ERRNO.EIO);
    }
  }
}

/** One READ, WRITE, DISCARD or WRITE_ZEROES with libuv. Its callbacks are made once. */
class FileOp {
  private bio: Bio | null = null;
  private fd = -1;
  private readonly device: FileDevice;
  private readonly file: OpenedFile;
  private readonly transfer: Transfer;
  private readonly zeroPlan = new ZeroPlan();
  private readonly transferDone: (error: NodeJS.ErrnoException | null, bytes: number) => void;
  private readonly zeroDone: (errno: number) => void;

  constructor(device: FileDevice, file: OpenedFile) {
    this.device = device;
    this.file = file;
    this.transfer = new Transfer(file.direct);
    this.transferDone = (error, bytes) => {
      this.onTransferred(error, bytes);
    };
    this.zeroDone = (errno) => {
      this.continueZeroing(this.zeroPlan.next(errno, file.unsupportedModes));
    };
  }

  begin(bio: Bio, fd: number): void {
    assert(this.bio === null, 'a file op is in use');
    this.bio = bio;
    this.fd = fd;
    if (hasData(bio.op)) {
      this.transfer.begin(bio);
      this.transfer.start(fd, bio, this.transferDone);
    } else {
      this.continueZeroing(this.zeroPlan.begin(bio, this.file.unsupportedModes));
    }
  }

  private onTransferred(error: NodeJS.ErrnoException | null, bytes: number): void {
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    if (error !== null) {
      const errno = toErrno(error);
      if (!this.transfer.mayRetry(errno)) {
        this.finish(errno);
        return;
      }
    } else if (bytes === 0) {
      // The file ends here: it was cut under our feet.
      this.finish(ERRNO.ENXIO);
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
    this.device.onOpComplete(this, bio, errno);
  }
}

function computeQueueLimits(file: OpenedFile): QueueLimits {
  const { canPunch, canZero } = file.unsupportedModes;
  // A hole punched into a block device is a WRITE_ZEROES; its discard is an ioctl Node has not.
  const canDiscard = canPunch && !file.isBlockDevice;
  return {
    ...DEFAULT_LIMITS,
    logicalBlockSize: file.logicalBlockSize,
    maxSectors: MAX_SECTORS_PER_BIO,
    maxDiscardSectors: canDiscard ? MAX_ZERO_SECTORS_PER_BIO : 0,
    maxWriteZeroesSectors: canZero ? MAX_ZERO_SECTORS_PER_BIO : 0,
    // What the kernel cannot do by the device itself it writes.
    slowZeroes: file.isBlockDevice && !canPunch,
    discardZeroes: canDiscard,
    readOnly: file.readOnly,
  };
}
