/*
 * A simulated block device with random latency, a volatile write cache and injectable faults.
 *
 * `Medium` stores the content and `DiskFaults` decides which requests fail. A data sector is stored
 * as one number, the tag of the write that produced it. Metadata sectors need real bytes, which
 * `RawSectorStore` maps to such numbers. An "orphaned" write is one that the kernel still has in
 * flight after the daemon that submitted it was killed.
 *
 * A "lost" block is one that a failed flush dropped from writeback. Reads still return its new data
 * until it is evicted from the cache, as in the Linux page cache.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { isDeclined, isWriteOp, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { EXTENT_FLAG, type Extent, type ZeroQuery } from '../../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import type { SimClock } from '../harness/clock.ts';
import { DISK_ERRNOS } from '../../support/disk-errnos.ts';
import { at, wordAt } from '../util/at.ts';
import {
  decodeSector,
  forEachSector,
  encodeSector,
  GARBAGE,
  isRaw,
  RawSectorStore,
  ZEROS,
  type SectorValue,
} from '../model/content.ts';
import { checkOrphanedWrite } from '../checkers/i12-fencing.ts';
import { DiskFaults } from '../faults/disk-faults.ts';
import { SimFailure } from '../harness/failure.ts';
import { Medium } from './medium.ts';

/** A bio in flight on the disk. */
interface Transfer {
  readonly bio: Bio;
  /**
   * The medium's count of completed writes when the bio was submitted. If the bio is a flush, it
   * covers only those writes.
   */
  readonly submitSeq: number;
  /** The number of leading blocks of a write that have already reached the cache. */
  cachedBlocks: number;
  /** For an orphaned write, the content of its buffer when the daemon died. */
  values?: readonly SectorValue[];
}

export interface DiskOptions {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** The initial content of every sector. */
  readonly fill: SectorValue;
  readonly latencyUs: number;
  /** The first sector of the metadata area, which stores real bytes. */
  readonly metadataStart?: number;
  /** The size to which the disk may be enlarged. If omitted, the disk never grows. */
  readonly grownSectors?: number;
  readonly zeroReporting?: ZeroReporting;
}

/**
 * How a disk reports zeroed ranges: not at all, synchronously like a file (`at once`),
 * asynchronously like an NBD server (`when asked`), or by claiming that everything is zero
 * (`falsely`).
 */
export type ZeroReporting = 'never' | 'at once' | 'when asked' | 'falsely';

/**
 * A disk that outlives daemon restarts. `loop` belongs to the daemon that currently has the disk
 * open.
 *
 * To expose races, bios complete out of order, a write may reach the cache in two steps, and a
 * write's buffer is read when the write lands instead of at submission.
 */
export class SimDisk implements BlockDevice {
  readonly name: string;
  sectors: number;
  readonly limits: QueueLimits;
  readonly medium: Medium;
  readonly faults: DiskFaults;
  /** Called for each submitted bio, so that checkers can observe the leg. */
  onSubmit: ((bio: Bio) => void) | null = null;
  /** The simulation step at which a fault last hit a request, or -1 if none has. */
  lastFaultStep = -1;
  /** Whether a latency fault has ever slowed a request. */
  hasBeenSlow = false;
  /**
   * Returns the simulation's logical time. The owner of the disk replaces this function, which is
   * called once for each request that a fault hits.
   */
  getStep = (): number => 0;
  metadataStart: number;
  /**
   * The disk's size when its metadata was placed at the end, as the daemon's state directory would
   * record it.
   */
  formattedSectors: number;
  /**
   * Whether the disk has grown and its metadata has moved to the new end, leaving an obsolete copy
   * at the old end.
   */
  hasOldTrailer = false;
  readonly getAllocation?: (sector: number, sectors: number, run: Extent) => void;
  readonly queryZeroes?: (query: ZeroQuery) => void;
  readonly raw = new RawSectorStore();
  /** Set by `latchSyncErrors`. */
  private syncError: SyncErrorLatch | null = null;
  private openLoop: Loop | null = null;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly latencyUs: number;
  private readonly transfers = new Set<Transfer>();
  private readonly queries = new Set<ZeroQuery>();
  private stallEndMs = 0;
  /** The bytes awaiting writeback. Used only if `faults.bytesPerMs` limits the writeback rate. */
  private cachedBytes = 0;

  constructor(options: DiskOptions, clock: SimClock, prng: Prng) {
    this.name = options.name;
    this.sectors = options.sectors;
    this.formattedSectors = options.sectors;
    this.limits = options.limits;
    this.latencyUs = options.latencyUs;
    const blockSectors = options.limits.logicalBlockSize / SECTOR_SIZE;
    this.medium = new Medium(options.grownSectors ?? options.sectors, blockSectors, options.fill);
    this.faults = new DiskFaults(this.medium.blockSectors);
    this.clock = clock;
    this.prng = prng;
    this.metadataStart = options.metadataStart ?? Infinity;
    const reporting = options.zeroReporting ?? 'never';
    if (reporting === 'when asked') this.queryZeroes = (query) => this.runZeroQuery(query);
    else if (reporting !== 'never') {
      const reportsFalseZeroes = reporting === 'falsely';
      this.getAllocation = (sector, sectors, run) =>
        this.reportAllocation(sector, sectors, run, reportsFalseZeroes);
    }
    if (this.metadataStart < options.sectors) this.medium.clearFrom(this.metadataStart);
  }

  get loop(): Loop {
    if (this.openLoop === null) throw new Error('simulator: the disk is not open');
    return this.openLoop;
  }

  get isOpen(): boolean {
    return this.openLoop !== null;
  }

  /**
   * The time by which all stalled or delayed requests will have completed, or 0 if nothing is in
   * flight.
   */
  get stalledUntilMs(): number {
    return this.transfers.size + this.queries.size > 0 ? this.stallEndMs : 0;
  }

  /** Returns a function that reports whether all bios that are in flight now have completed. */
  trackInFlight(): () => boolean {
    const inFlightNow = [...this.transfers];
    return () => !inFlightNow.some((transfer) => this.transfers.has(transfer));
  }

  get inFlight(): number {
    return this.transfers.size;
  }

  /**
   * Opens the disk on a daemon's loop. `isTrusted` says whether the stored metadata lists the leg
   * as in sync.
   *
   * An untrusted disk evicts its lost blocks, so that reads return the older data. On a trusted
   * disk, blocks stay lost only if the previous daemon noted the failed flush in its metadata. The
   * others are queued for writeback again, because the new daemon has no way to know of their loss.
   */
  open(loop: Loop, isTrusted: boolean): void {
    if (isTrusted) this.medium.restoreUnrecordedLoss();
    else this.medium.evictLostBlocks();
    this.openLoop = loop;
  }

  /**
   * Makes the disk remember a failed flush or FUA write as the product's file I/O engines do:
   * requests that need an fdatasync keep failing with EIO until `SyncErrorLatch` has cleared the
   * error. Use this only in scenarios without a restart, because a real daemon would forget the
   * error when it exits.
   */
  latchSyncErrors(): void {
    this.syncError = new SyncErrorLatch({
      consumeKernelErrors: (done) => this.clock.schedule(this.pickLatencyUs(), done),
      completeBio: (bio, errno) => {
        bio.error = errno;
        this.loop.defer(bio);
      },
    });
  }

  /**
   * Closes the disk, after which any submission fails the run.
   * @throws SimFailure if I/O is still in flight.
   */
  close(): void {
    if (this.transfers.size + this.queries.size > 0)
      throw new SimFailure('I18', `${this.name} was closed with I/O in flight`);
    this.openLoop = null;
  }

  /**
   * Calls `onSubmit` and schedules the bio's completion after a random latency. A third of the
   * multi-block writes apply some of their blocks early. After `latchSyncErrors`, a remembered
   * error can make the bio fail with EIO without being executed.
   * @throws SimFailure if the disk is closed.
   */
  submit(bio: Bio): void {
    if (this.openLoop === null)
      throw new SimFailure('I12', `${this.name} received a bio after it was closed`);
    this.onSubmit?.(bio);
    if (this.syncError?.admit(bio) === false) {
      this.syncError.end(bio, ERRNO.EIO);
      return;
    }
    const transfer: Transfer = { bio, submitSeq: this.medium.currentSeq, cachedBlocks: 0 };
    this.transfers.add(transfer);
    const delayUs =
      this.faults.consumeDelayUs(bio) + this.faults.consumePauseUs(bio, this.clock.nowMs());
    const latencyUs = this.pickLatencyUs() + delayUs + this.computeWritebackUs(bio);
    if (this.faults.stallUs > 0 || this.faults.latencyFactor > 1 || delayUs > 0)
      this.stallEndMs = Math.max(this.stallEndMs, this.clock.nowMs() + latencyUs / 1000);
    const isMultiBlock = bio.op === REQ_OP.WRITE && bio.sectors > this.medium.blockSectors;
    if (isMultiBlock && this.prng.ratio(1, 3)) {
      this.clock.schedule(this.prng.below(latencyUs), () => {
        if (!this.transfers.has(transfer) || bioError(this, bio) !== 0) return;
        this.applyBlocks(transfer, this.prng.below(this.countBlocks(bio)));
      });
    }
    this.clock.schedule(latencyUs, () => {
      // Finish the transfer only if it is still in flight, because the submitter may be a remote
      // server that has crashed in the meantime.
      if (this.transfers.has(transfer)) this.finish(transfer);
    });
  }

  /** The writes of a killed daemon that are still in flight. */
  private orphanedWrites: Transfer[] = [];

  /**
   * Closes the disk because the daemon has died. Requests in flight never report completion. With
   * `writesLinger`, in-flight writes become orphans until `resolveOrphanedWrites`. Otherwise each
   * of them lands fully, partly or not at all right now.
   */
  onDaemonKilled(writesLinger: boolean): void {
    const writes = [...this.transfers].filter(
      ({ bio }) => isWriteOp(bio.op) && bioError(this, bio) === 0,
    );
    if (!writesLinger || writes.length === 0) {
      this.abortTransfers();
      return;
    }
    // Copy the payloads of the writes in flight, so that they can still reach the disk after the
    // daemon's death. A real kernel keeps the dead process's pages pinned for such writes.
    this.orphanedWrites = writes.map((transfer) => ({
      ...transfer,
      values: this.decodePayload(transfer.bio),
    }));
    this.transfers.clear();
    this.queries.clear();
    this.openLoop = null;
    this.stallEndMs = 0;
  }

  /**
   * Applies each orphaned write fully, partly or not at all. `successorHasAcked` says whether a
   * later daemon has already acknowledged a request, in which case a write that lands now fails the
   * run.
   */
  resolveOrphanedWrites(successorHasAcked: boolean): void {
    const { blockSectors } = this.medium;
    for (const orphan of this.orphanedWrites) {
      const first = orphan.bio.sector / blockSectors;
      if (this.prng.ratio(1, 2)) {
        checkOrphanedWrite(this.name, first, successorHasAcked);
        this.applyRandomBlocks(orphan);
      }
      this.medium.onWriteDone(first, first + this.countBlocks(orphan.bio) - 1);
    }
    this.orphanedWrites = [];
  }

  /**
   * Drops all in-flight I/O and closes the disk. Each write lands fully, partly or not at all. The
   * cache survives.
   */
  abortTransfers(): void {
    for (const transfer of this.transfers) {
      const { bio } = transfer;
      if (!isWriteOp(bio.op) || bioError(this, bio) !== 0) continue;
      if (this.prng.ratio(1, 2)) this.applyRandomBlocks(transfer);
      const first = bio.sector / this.medium.blockSectors;
      this.medium.onWriteDone(first, first + this.countBlocks(bio) - 1);
    }
    this.transfers.clear();
    this.queries.clear();
    this.openLoop = null;
    this.stallEndMs = 0;
  }

  get isTruncated(): boolean {
    return this.faults.truncatedAt !== Infinity;
  }

  /** Undoes a truncation. The sectors from the truncation point on then read as zeros. */
  restoreSize(): void {
    const { blockSectors } = this.medium;
    this.medium.discardFrom(Math.floor(this.faults.truncatedAt / blockSectors) * blockSectors);
    this.faults.truncatedAt = Infinity;
    this.faults.hasReportedTruncation = false;
  }

  /**
   * Fills the data area with `value`, as if another program had used the disk. Also zeroes the
   * metadata unless `keepsMetadata` is set.
   */
  overwrite(value: SectorValue, keepsMetadata: boolean): void {
    this.medium.overwrite(value, Math.min(this.metadataStart, this.sectors));
    if (!keepsMetadata && this.metadataStart < this.sectors)
      this.medium.clearFrom(this.metadataStart);
  }

  /**
   * Aborts all I/O, closes the disk, and drops the cache. A random part of the cached data reaches
   * stable storage.
   */
  powerCut(): void {
    this.abortTransfers();
    this.medium.powerCut(this.prng);
  }

  /** Returns whether the sector is in the data area and reads as zeros. */
  private isZeroAt(sector: number): boolean {
    return sector < this.metadataStart && wordAt(this.medium.visible, sector) === ZEROS;
  }

  /**
   * Sets `run` to the extent of zero or nonzero sectors that starts at `sector`. The extent is at
   * most `sectors` long. With `reportsFalseZeroes`, it is flagged as zero even if it holds data.
   */
  private reportAllocation(
    sector: number,
    sectors: number,
    run: Extent,
    reportsFalseZeroes: boolean,
  ): void {
    const isZero = this.isZeroAt(sector);
    let extentSectors = 1;
    while (extentSectors < sectors && this.isZeroAt(sector + extentSectors) === isZero)
      extentSectors += 1;
    run.set(extentSectors, isZero || reportsFalseZeroes ? EXTENT_FLAG.ZERO : EXTENT_FLAG.DATA);
  }

  /**
   * Answers a query for zeroed ranges after a delay, from the content at the time of the answer.
   */
  private runZeroQuery(query: ZeroQuery): void {
    this.queries.add(query);
    const latencyUs = this.pickLatencyUs();
    if (this.faults.stallUs > 0 || this.faults.latencyFactor > 1)
      this.stallEndMs = Math.max(this.stallEndMs, this.clock.nowMs() + latencyUs / 1000);
    this.clock.schedule(latencyUs, () => {
      if (!this.queries.delete(query)) return;
      query.count = 0;
      for (let i = 0; i < query.sectors; i += 1) {
        const sector = query.sector + i;
        if (this.isZeroAt(sector)) query.add(sector, sector + 1);
      }
      this.loop.defer(query);
    });
  }

  /**
   * Returns the extra latency of a bio under a limited writeback rate. As with a page cache, a
   * FLUSH or FUA write waits for all cached data, whereas a metadata request waits only for its own
   * bytes.
   */
  private computeWritebackUs({ op, flags, sectors }: Bio): number {
    const { bytesPerMs } = this.faults;
    if (bytesPerMs === Infinity) return 0;
    const bytes = op === REQ_OP.WRITE ? sectors * SECTOR_SIZE : 0;
    if ((flags & REQ_FLAG.META) !== 0) return (bytes / bytesPerMs) * 1000;
    this.cachedBytes += bytes;
    if (op !== REQ_OP.FLUSH && (flags & REQ_FLAG.FUA) === 0) return 0;
    const us = (this.cachedBytes / bytesPerMs) * 1000;
    this.cachedBytes = 0;
    return us;
  }

  /** Draws a latency, including any slowdown or stall. One request in 50 takes 20 times as long. */
  private pickLatencyUs(): number {
    const base = 1 + this.prng.below(this.latencyUs);
    const tail = this.prng.ratio(1, 50) ? 20 : 1;
    const { stallUs, latencyFactor } = this.faults;
    if (latencyFactor > 1) this.hasBeenSlow = true;
    const stall = stallUs === 0 ? 0 : stallUs + this.prng.below(stallUs);
    return base * tail * latencyFactor + stall;
  }

  /**
   * Validates and executes the bio, remembers a failed flush or FUA write if `latchSyncErrors` was
   * called, and queues the completion.
   */
  private finish(transfer: Transfer): void {
    const { bio } = transfer;
    const validationErrno = bioError(this, bio);
    bio.error = validationErrno === 0 ? this.execute(transfer) : validationErrno;
    this.transfers.delete(transfer);
    if (bio.error === ERRNO.EIO && needsSync(bio)) this.syncError?.set(bio.error);
    if (bio.error === ERRNO.EIO && validationErrno === 0) bio.error = this.chooseFailureErrno(bio);
    if (this.syncError === null) this.loop.defer(bio);
    else this.syncError.end(bio, bio.error);
  }

  /**
   * Returns the errno with which the disk reports a failure. The faults use EIO for all of them. The choice depends
   * on the time, because drawing a number would change the run of every recorded seed.
   */
  private chooseFailureErrno(bio: Bio): number {
    const errno = at(DISK_ERRNOS, Math.round(this.clock.nowMs() * 1000) % DISK_ERRNOS.length);
    // These two promise that no data has changed, and are faults of their own.
    const isHarmless =
      isDeclined(bio.op, errno) || (errno === ERRNO.ENOSPC && bio.op !== REQ_OP.READ);
    return isHarmless ? ERRNO.EIO : errno;
  }

  /**
   * Executes a valid bio and returns its errno. A failed read returns garbage, and a failed flush
   * loses cached blocks.
   */
  private execute(transfer: Transfer): number {
    const { bio } = transfer;
    const errno = this.faults.trigger(bio);
    if (errno !== 0) {
      this.lastFaultStep = this.getStep();
    }
    if (bio.op === REQ_OP.READ) this.read(bio, errno);
    else if (bio.op === REQ_OP.FLUSH) this.flush(transfer, errno);
    else this.write(transfer, errno);
    return errno;
  }

  private read(bio: Bio, errno: number): void {
    forEachSector(bio, (words, wordOffset, index) => {
      const sector = bio.sector + index;
      const value = errno === 0 ? wordAt(this.medium.visible, sector) : GARBAGE;
      if (sector >= this.metadataStart || isRaw(value)) this.raw.copyTo(words, wordOffset, value);
      else encodeSector(words, wordOffset, value, sector);
    });
  }

  private flush(transfer: Transfer, errno: number): void {
    if (errno === 0) this.medium.flush(transfer.submitSeq);
    else this.medium.loseRandomBlocks(this.prng);
  }

  /**
   * Applies a write, WRITE_ZEROES or DISCARD to the cache, and makes it durable if it has FUA and
   * succeeds. With EIO, a random subset of the blocks lands, and a FUA write also loses random
   * cached blocks. With any other error, no further block lands.
   */
  private write(transfer: Transfer, errno: number): void {
    const { bio } = transfer;
    const { blockSectors } = this.medium;
    const first = bio.sector / blockSectors;
    const last = (bio.sector + bio.sectors) / blockSectors - 1;
    const isFua = (bio.flags & REQ_FLAG.FUA) !== 0;
    // For a FUA write, apply all blocks again, because a flush that failed in the meantime may have
    // lost the blocks that reached the cache early.
    if (isFua) transfer.cachedBlocks = 0;
    if (errno === 0) this.applyBlocks(transfer, this.countBlocks(bio));
    else if (errno === ERRNO.EIO) this.applyRandomBlocks(transfer);
    this.medium.onWriteDone(first, last);
    if (errno === 0 && isFua) this.medium.flushRange(first, last);
    // If a FUA write fails with EIO, also lose random cached blocks, because the write may have
    // failed while flushing the cache (rule D8 in core/mirror/invariants.md).
    if (errno === ERRNO.EIO && isFua) this.medium.loseRandomBlocks(this.prng);
  }

  private countBlocks(bio: Bio): number {
    return bio.sectors / this.medium.blockSectors;
  }

  /**
   * Writes the first `count` blocks of the transfer to the cache, skipping those already written.
   */
  private applyBlocks(transfer: Transfer, count: number): void {
    if (count <= transfer.cachedBlocks) return;
    const values = this.decodePayload(transfer.bio);
    for (let i = transfer.cachedBlocks; i < count; i += 1) this.applyBlock(transfer.bio, values, i);
    transfer.cachedBlocks = count;
  }

  /**
   * Writes each block of the transfer that is not yet in the cache with a probability of one half
   * (a torn write).
   */
  private applyRandomBlocks(transfer: Transfer): void {
    const values = transfer.values ?? this.decodePayload(transfer.bio);
    for (let i = transfer.cachedBlocks; i < this.countBlocks(transfer.bio); i += 1) {
      if (this.prng.ratio(1, 2)) this.applyBlock(transfer.bio, values, i);
    }
  }

  private applyBlock(bio: Bio, values: readonly SectorValue[], index: number): void {
    const { blockSectors } = this.medium;
    const block = bio.sector / blockSectors + index;
    if (this.faults.dropsWriteAt(block * blockSectors)) return;
    this.medium.writeToCache(block, values.slice(index * blockSectors, (index + 1) * blockSectors));
    this.faults.onBlockWritten(block);
  }

  /** Returns the value that the bio stores in each sector. DISCARD and WRITE_ZEROES store zeros. */
  private decodePayload(bio: Bio): SectorValue[] {
    if (bio.op !== REQ_OP.WRITE) return new Array<SectorValue>(bio.sectors).fill(ZEROS);
    const values: SectorValue[] = [];
    forEachSector(bio, (words, wordOffset, index) => {
      const sector = bio.sector + index;
      const isRaw = sector >= this.metadataStart;
      values.push(
        isRaw ? this.raw.intern(words, wordOffset) : decodeSector(words, wordOffset, sector),
      );
    });
    return values;
  }
}
