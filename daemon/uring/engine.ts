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
import { RUN, type Run } from '../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../core/block/sync-error-latch.ts';
import { FileMap } from '../os/hole-map.ts';
import { fileSystemOf, isDistant } from '../os/filesystem.ts';
import { systemCalls } from '../os/syscalls.ts';
import { DiskOp, MAX_SEGMENTS } from './disk-op.ts';
import { SMALL_WRITE_BYTES, type FolioSplitter } from './folio-split.ts';
import { folioSplitterFor } from './folios.ts';
import { IOVEC_BYTES, type Memory } from './memory.ts';
import type { Ring } from './ring.ts';
import { isBehindCut } from '../fsio/truncation.ts';
import { DiskWrites } from '../fsio/disk-write-counter.ts';
import { SharedSync } from './sync-batcher.ts';
import { Throttle } from './inline-write-gate.ts';
import { preadNowait, pwriteOne } from './syscall.ts';
import { Trail, Writeback } from './writeback.ts';

/** The longest transfer done in place. */
const IN_PLACE_BYTES = 1024 * 1024;
/**
 * Bytes moved in place before the replies that are ready leave: what was read is sent while it is
 * still in the CPU's cache, and the memory is used again for the next.
 */
const IN_PLACE_BATCH_BYTES = 256 * 1024;

/** The ring, and what its devices share: operation records, and how much is moved in place. */
export class UringEngine {
  readonly loop: Loop;
  readonly ring: Ring;
  readonly memory: Memory;
  /** Bytes that may still be moved in place in this turn. */
  inPlaceBytes = IN_PLACE_BATCH_BYTES;
  readonly throttle = new Throttle();
  /** One struct iovec, for the call just made. */
  readonly iovec: Uint32Array;
  private readonly ops: Pool<DiskOp>;
  private readonly writebacks: Pool<Writeback>;
  /** Devices with bios that wait for the next turn. */
  private readonly waiting = new Queue<UringDevice>(16);

  constructor(ring: Ring, loop: Loop, memory: Memory) {
    this.ring = ring;
    this.loop = loop;
    this.memory = memory;
    this.iovec = memory.carve(IOVEC_BYTES).words;
    // As many as bios come: whoever sends them, dm-io's clients, has a limit of its own.
    this.ops = new Pool<DiskOp>(64, Infinity, () => new DiskOp(this));
    this.writebacks = new Pool<Writeback>(8, 256, () => new Writeback(this));
  }

  take(): DiskOp {
    const op = this.ops.get();
    assert(op !== undefined, 'an unlimited pool returned no object');
    return op;
  }

  give(op: DiskOp): void {
    this.ops.put(op);
  }

  /** The trail begins its way to the disk, and `bio` waits for that. False: too many do; the kernel will see to it. */
  writeBack(device: UringDevice, trail: Trail, bio: Bio): boolean {
    const writeback = this.writebacks.get();
    if (writeback === undefined) return false;
    writeback.start(device, trail, bio);
    return true;
  }

  giveWriteback(writeback: Writeback): void {
    this.writebacks.put(writeback);
  }

  /** A device has put bios off to the next turn. */
  waits(device: UringDevice): void {
    this.waiting.push(device);
  }

  get hasWaiting(): boolean {
    return this.waiting.length > 0;
  }

  /** A new turn: devices go on with what they have put off, one bio each in turn. */
  refill(): void {
    this.inPlaceBytes = IN_PLACE_BATCH_BYTES;
    while (this.inPlaceBytes > 0) {
      const device = this.waiting.shift();
      if (device === undefined) return;
      if (device.goOn()) this.waiting.push(device);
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
  private readonly sync: SharedSync;
  readonly direct: boolean;
  private folios: FolioSplitter | null;
  private readonly putOff = new Queue<Bio>(64);
  /**
   * Somebody else answers for its file system, who may have stopped: nothing is done in place. The ring's
   * helper threads do it, and can be given up on.
   */
  readonly isDistant: boolean;
  /** The file system can say that a read would wait. */
  private readsNow: boolean;
  /** There is a page cache, and its file system can be told to write some of it. */
  private writesBack: boolean;
  /** Of writes that nobody waits for. */
  private readonly trail = new Trail();
  private readonly map = new FileMap();
  private readonly diskWrites: DiskWrites;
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
    const fileSystem = fileSystemOf(options.fd);
    this.isDistant = isDistant(fileSystem);
    this.readsNow = !this.isDistant;
    this.writesBack = !this.direct && !IN_MEMORY.has(fileSystem);
    const fileBytes = options.sectors * SECTOR_SIZE;
    this.folios = options.direct ? null : folioSplitterFor(options.fd, fileBytes);
    this.sync = new SharedSync(this, [options.fd, ...(options.syncFds ?? [])]);
    this.diskWrites = new DiskWrites(options.fd);
  }

  /** Its file is longer now; no bio is under way. */
  grow(sectors: number): void {
    this.sectors = sectors;
    if (this.folios !== null) this.folios = folioSplitterFor(this.fd, sectors * SECTOR_SIZE);
  }

  /** Operations under way. */
  get inFlight(): number {
    return this.pending;
  }

  submit(bio: Bio): void {
    this.pending += 1;
    this.map.heard(bio.op);
    const error = bioError(this, bio);
    if (!this.syncError.admit(bio) || error !== 0) this.end(bio, error);
    else if (!this.isDistant && isBehindCut(this.fd, bio)) this.end(bio, ERRNO.ENXIO);
    else if (bio.op === REQ_OP.FLUSH) this.sync.cover(bio);
    else this.move(bio);
  }

  /** With O_DIRECT there is no cache, and a file system that is far away does not say what its server has. */
  progress(): number {
    return this.direct || this.isDistant ? 0 : this.diskWrites.count();
  }

  /** Of a block device, and where the question might wait, all is data. */
  allocationAt(sector: number, sectors: number, run: Run): void {
    if (this.isDistant) run.set(sectors, RUN.DATA);
    else this.map.allocationAt(systemCalls(), this.fd, sector, sectors, run);
  }

  /** The oldest bio that was put off. True: there are more. */
  goOn(): boolean {
    const bio = this.putOff.shift();
    if (bio !== undefined) this.moveNow(bio);
    return this.putOff.length > 0;
  }

  /** The write and its sync are one operation: with O_DIRECT, where each write is the disk's at once. */
  syncsWith(bio: Bio): boolean {
    return this.direct && bio.op === REQ_OP.WRITE && (bio.flags & REQ_FLAG.FUA) !== 0;
  }

  /** The bio's data is where it belongs, or `errno` says why not. */
  moved(bio: Bio, errno: number): void {
    if (errno === ERRNO.OK && needsSync(bio) && !this.syncsWith(bio)) this.sync.cover(bio);
    else if (errno !== ERRNO.OK || !this.goesOn(bio)) this.end(bio, errno);
  }

  /**
   * Nobody waits for the bio. One in so many ends only when those before it are on their way to the disk, so
   * that no more is written than the disk takes.
   */
  private goesOn(bio: Bio): boolean {
    if ((bio.flags & REQ_FLAG.BACKGROUND) === 0 || bio.op !== REQ_OP.WRITE) return false;
    if (!this.writesBack || this.trail.add(bio)) return false;
    const isSent = this.engine.writeBack(this, this.trail, bio);
    this.trail.beginWith(bio);
    return isSent;
  }

  /** `errno`: what the disk had to say at once. */
  wroteBack(bio: Bio, errno: number): void {
    const isUnknown = errno === ERRNO.EINVAL || errno === ERRNO.EOPNOTSUPP;
    if (isUnknown) this.writesBack = false;
    this.end(bio, isUnknown || errno === ERRNO.EINTR ? ERRNO.OK : errno);
  }

  end(bio: Bio, errno: number): void {
    this.syncError.end(bio, errno);
  }

  consumeKernelErrors(done: () => void): void {
    this.sync.consumeKernelErrors(done);
  }

  completeBio(bio: Bio, errno: number): void {
    this.pending -= 1;
    this.map.heard(bio.op);
    bio.error = errno;
    this.loop.defer(bio);
  }

  private move(bio: Bio): void {
    // Also for a write that goes to the ring: it would leave the folio dirty, and too large for good.
    const isSmallWrite = bio.op === REQ_OP.WRITE && bio.sectors * SECTOR_SIZE <= SMALL_WRITE_BYTES;
    if (isSmallWrite) this.folios?.beforeWrite(bio.sector * SECTOR_SIZE);
    if (!this.isForNow(bio)) this.engine.take().start(this, bio, 0);
    else if (this.engine.inPlaceBytes > 0) this.moveNow(bio);
    else {
      this.putOff.push(bio);
      if (this.putOff.length === 1) this.engine.waits(this);
    }
  }

  /** Small enough, in one piece, and on the page cache. */
  private isForNow(bio: Bio): boolean {
    if (this.direct || bio.vecCount !== 1 || bio.sectors * SECTOR_SIZE > IN_PLACE_BYTES) {
      return false;
    }
    if (bio.op === REQ_OP.READ) return this.readsNow;
    return bio.op === REQ_OP.WRITE && !this.isDistant && this.engine.throttle.mayWrite();
  }

  private moveNow(bio: Bio): void {
    const bytes = bio.sectors * SECTOR_SIZE;
    const vec = bio.vecs[0]!;
    const offset = bio.sector * SECTOR_SIZE;
    this.engine.inPlaceBytes -= bytes;
    const { iovec, memory } = this.engine;
    memory.point(iovec, vec.page, vec.offset, bytes);
    const isRead = bio.op === REQ_OP.READ;
    const result = isRead ? this.readNow(offset) : pwriteOne(this.fd, iovec, offset);
    if (result === bytes) this.moved(bio, ERRNO.OK);
    // What is left, or what went wrong, is for the ring.
    else this.engine.take().start(this, bio, result > 0 ? result : 0);
  }

  /** Bytes read without waiting for the disk, or minus the errno. */
  private readNow(offset: number): number {
    const result = preadNowait(this.fd, this.engine.iovec, offset);
    if (result === -ERRNO.EOPNOTSUPP) this.readsNow = false;
    return result;
  }
}

/** tmpfs, ramfs. */
const IN_MEMORY = new Set([0x01021994, 0x858458f6]);
