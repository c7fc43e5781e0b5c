import fs from 'node:fs';
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { Pool } from '../../core/base/pool.ts';
import { Ring } from '../../core/base/ring.ts';
import { bytesOfSectors, SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { bioError } from '../../core/block/device.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { DEFAULT_LIMITS, errnoOfSync } from '../../core/block/limits.ts';
import type { QueueLimits } from '../../core/block/limits.ts';
import type { Loop } from '../../core/block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { RUN, type Run } from '../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../core/block/sync-error-latch.ts';
import { errnoOf } from '../os/system-error.ts';
import { openErrorOf } from './open-error.ts';
import { nextOpening } from './open-id.ts';
import { FileMap } from '../os/hole-map.ts';
import { isBehindCut } from './truncation.ts';
import { DiskWrites } from './disk-write-counter.ts';
import { fileSystemOf, isDistant } from '../os/filesystem.ts';
import { SEEK, type SystemCalls } from '../os/syscalls.ts';
import { Transfer } from './transfer.ts';
import { ZERO_MORE, ZeroPlan } from './zero-plan.ts';
import type { MissingModes } from './zero-plan.ts';

/** Longest transfer: 1 MiB, so that a long request is spread over several threads. */
const MAX_SECTORS_PER_BIO = 2048;
/** Longest fallocate: 1 GiB, so that none keeps its thread for minutes. */
const MAX_ZERO_SECTORS_PER_BIO = 2097152;

/**
 * Transfers of one device that libuv has at once. With its sync they leave a thread free: one that does
 * not answer must not keep the others, and the record of who is in sync, from being served. Never more than
 * six, so that a larger pool has room for several that do not answer.
 */
const THREADS = Math.max(1, Number(process.env['UV_THREADPOOL_SIZE'] ?? 4) || 4);
const OPS_LIMIT = Math.max(1, Math.min(6, THREADS - 2));
const OPS_RESERVE = 1;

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
  readonly missingModes: MissingModes;
  readonly syscalls: SystemCalls;
  /** Makes a regular file longer; `undo` cuts it again. */
  extend(sizeBytes: number): Promise<void>;
  /** How long it is now: somebody may have made it longer. */
  currentBytes(): Promise<number>;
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
  readonly opening = nextOpening();
  private readonly file: OpenedFile;
  private currentLimits: QueueLimits;
  private currentSectors: number;
  private readonly ops: Pool<FileOp>;
  private isMetaBusy = false;
  private readonly metaWaiting = new Ring<Bio>(16);
  /** Bios for which there was no op. */
  private readonly waiting = new Ring<Bio>(64);
  private bios = 0;
  private closed = false;

  private syncRunning = false;
  private readonly syncError: SyncErrorLatch = new SyncErrorLatch(this);
  private readonly diskWrites: DiskWrites;
  /** Bios whose end the running sync decides, and those that came after it had begun. */
  private readonly syncCovers = new Ring<Bio>(64);
  private readonly syncNext = new Ring<Bio>(64);
  private readonly syncDone: (error: NodeJS.ErrnoException | null) => void;
  private readonly map = new FileMap();
  /** Asked once: a server that has stopped answers nothing, and this thread would wait with it. */
  private readonly isDistant: boolean;
  /** Where its data is can be asked, and is answered at once. */
  private readonly isMapped: boolean;
  /** One that was opened through /proc/self/fd may never have had any. */
  private readonly hadName: boolean;

  constructor(file: OpenedFile) {
    this.name = file.name;
    this.currentSectors = file.sectors;
    this.loop = file.loop;
    this.identity = file.identity;
    this.file = file;
    this.currentLimits = limitsOf(file);
    this.isDistant = isDistant(fileSystemOf(file.fd));
    this.isMapped = !file.isBlockDevice && !this.isDistant;
    this.hadName = this.isMapped && fs.fstatSync(file.fd).nlink > 0;
    this.diskWrites = new DiskWrites(file.fd);
    this.ops = new Pool(OPS_RESERVE, OPS_LIMIT, () => new FileOp(this, file));
    this.syncDone = (error) => {
      this.syncEnded(error === null ? ERRNO.OK : errnoOfSync(errnoOf(error)));
    };
  }

  /** As of its opening, or of the last `lookAgain`. */
  get sectors(): number {
    return this.currentSectors;
  }

  async sectorsNow(): Promise<number> {
    return Math.floor((await this.file.currentBytes()) / SECTOR_SIZE);
  }

  /** A file that has grown: its device has too. One that has shrunk stays as it was, and says EIO there. */
  async lookAgain(): Promise<void> {
    const sectors = await this.sectorsNow();
    if (sectors > this.currentSectors) this.currentSectors = sectors;
  }

  /** Somebody has made the file shorter. Not asked of one that a process or a network stands behind. */
  isCut(): boolean {
    const size = this.isMapped ? this.statsNow()?.size : undefined;
    return size !== undefined && size < bytesOfSectors(this.currentSectors);
  }

  /** The last name of the file is gone, and with its last descriptor the file is. Asked as `isCut` is. */
  isDeleted(): boolean {
    return this.hadName && this.statsNow()?.nlink === 0;
  }

  /** Answered at once: to wake a thread for it would be most of what an idle daemon does. */
  private statsNow(): fs.Stats | undefined {
    if (this.closed) return undefined;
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
      await this.file.extend(bytesOfSectors(sectors));
    } catch (error) {
      throw openErrorOf(this.name, error);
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
    return this.bios;
  }

  /** With O_DIRECT there is no cache, and a file system that is far away does not say what its server has. */
  progress(): number {
    return this.closed || this.isDirect || this.isDistant ? 0 : this.diskWrites.count();
  }

  submit(bio: Bio): void {
    assert(!this.closed, 'a bio for a closed file');
    this.bios += 1;
    this.map.heard(bio.op);
    const error = bioError(this, bio);
    const isEmpty = bio.sectors === 0 && bio.op !== REQ_OP.FLUSH;
    if (!this.syncError.admit(bio) || error !== 0 || isEmpty) this.end(bio, error);
    else if (bio.op === REQ_OP.FLUSH) this.queueSync(bio);
    else if (!this.isDistant && isBehindCut(this.file.fd, bio)) this.end(bio, ERRNO.ENXIO);
    else if (this.isMetaBusy && this.isCachedMeta(bio)) this.metaWaiting.push(bio);
    else this.transfer(bio);
  }

  /** Of a block device, and where the question might wait, all is data. */
  allocationAt(sector: number, sectors: number, run: Run): void {
    const { fd, syscalls } = this.file;
    if (!this.isMapped) run.set(sectors, RUN.DATA);
    else this.map.allocationAt(syscalls, fd, sector, sectors, run);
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
    this.beClosed();
    await this.file.release();
  }

  /**
   * Closes, and takes back what was made since the opening, the file or its new end: for an owner whose
   * next step failed, so that a refused command leaves nothing behind.
   */
  async abandon(): Promise<void> {
    this.beClosed();
    await this.file.undo();
  }

  private beClosed(): void {
    assert(!this.closed, 'a file closed twice');
    assert(this.bios === 0, 'a file closed with I/O in flight');
    this.closed = true;
  }

  /** An op has ended with `errno`; called by libuv. */
  opEnded(op: FileOp, bio: Bio, errno: number): void {
    this.ops.put(op);
    const next = this.waiting.shift();
    if (next !== undefined) this.startOp(next);
    if (errno === ERRNO.EOPNOTSUPP) this.currentLimits = limitsOf(this.file);
    if (this.isCachedMeta(bio)) this.metaEnded(bio, errno);
    else if (errno === 0 && needsSync(bio)) this.queueSync(bio);
    else this.end(bio, errno);
  }

  /** Requires FUA, because the sender of a plain write would not treat its error as a failed sync. */
  private isCachedMeta(bio: Bio): boolean {
    const isMeta = bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.META) !== 0;
    return isMeta && needsSync(bio) && !this.file.direct;
  }

  /** Durable, or not. An error may be that of other data, which is not there to be synced any more. */
  private metaEnded(bio: Bio, errno: number): void {
    if (errno === ERRNO.EIO) this.syncError.set();
    this.end(bio, errno);
    this.isMetaBusy = false;
    const next = this.metaWaiting.shift();
    if (next !== undefined) this.transfer(next);
  }

  private transfer(bio: Bio): void {
    if (this.isCachedMeta(bio)) this.isMetaBusy = true;
    if (this.ops.isEmpty) this.waiting.push(bio);
    else this.startOp(bio);
  }

  private startOp(bio: Bio): void {
    const op = this.ops.get();
    assert(op !== undefined, 'no file operation object is available');
    op.begin(bio, this.isCachedMeta(bio) ? this.file.metaFd : this.file.fd);
  }

  private end(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  consumeKernelErrors(done: () => void): void {
    fs.fdatasync(this.file.fd, () => fs.fdatasync(this.file.metaFd, () => done()));
  }

  completeBio(bio: Bio, errno: number): void {
    assert(this.bios > 0, 'a bio completed twice');
    this.bios -= 1;
    this.map.heard(bio.op);
    bio.error = errno;
    this.loop.defer(bio);
  }

  private queueSync(bio: Bio): void {
    if (this.syncError.isSet) {
      this.end(bio, ERRNO.EIO);
      return;
    }
    this.syncNext.push(bio);
    if (!this.syncRunning) this.startSync();
  }

  private startSync(): void {
    assert(!this.syncRunning && this.syncCovers.length === 0, 'one sync at a time');
    this.syncRunning = true;
    for (let bio = this.syncNext.shift(); bio !== undefined; bio = this.syncNext.shift()) {
      this.syncCovers.push(bio);
    }
    fs.fdatasync(this.file.fd, this.syncDone);
  }

  private syncEnded(errno: number): void {
    this.syncRunning = false;
    if (errno !== 0) this.syncError.set();
    for (let bio = this.syncCovers.shift(); bio !== undefined; bio = this.syncCovers.shift()) {
      this.end(bio, errno);
    }
    if (this.syncNext.length === 0) return;
    if (!this.syncError.isSet) {
      this.startSync();
      return;
    }
    for (let bio = this.syncNext.shift(); bio !== undefined; bio = this.syncNext.shift()) {
      this.end(bio, ERRNO.EIO);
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
      this.transferred(error, bytes);
    };
    this.zeroDone = (errno) => {
      this.goOnZeroing(this.zeroPlan.next(errno, file.missingModes));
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
      this.goOnZeroing(this.zeroPlan.begin(bio, this.file.missingModes));
    }
  }

  private transferred(error: NodeJS.ErrnoException | null, bytes: number): void {
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    if (error !== null) {
      const errno = errnoOf(error);
      if (!this.transfer.mayRetry(errno)) {
        this.end(errno);
        return;
      }
    } else if (bytes === 0) {
      // The file ends here: it was cut under our feet.
      this.end(ERRNO.ENXIO);
      return;
    } else if (!this.transfer.moved(bio, bytes)) {
      this.end(ERRNO.OK);
      return;
    }
    this.transfer.start(this.fd, bio, this.transferDone);
  }

  private goOnZeroing(verdict: number): void {
    const { fd, syscalls } = this.file;
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    if (verdict !== ZERO_MORE) {
      this.end(verdict);
      return;
    }
    const offset = bytesOfSectors(bio.sector);
    const length = bytesOfSectors(bio.sectors);
    syscalls.fallocateAsync(fd, this.zeroPlan.mode, offset, length, this.zeroDone);
  }

  private end(errno: number): void {
    const bio = this.bio;
    assert(bio !== null, 'a file operation completed twice');
    this.bio = null;
    this.device.opEnded(this, bio, errno);
  }
}

function limitsOf(file: OpenedFile): QueueLimits {
  const { canPunch, canZero } = file.missingModes;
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
