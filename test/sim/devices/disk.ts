import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../../core/block/device.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { isWriteOp, REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { EXTENT_FLAG, type Extent, type ZeroQuery } from '../../../core/block/extent.ts';
import { needsSync, SyncErrorLatch } from '../../../core/block/sync-error-latch.ts';
import type { SimClock } from '../harness/clock.ts';
import { wordAt } from '../util/at.ts';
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

/** A bio at the disk. */
interface Transfer {
  readonly bio: Bio;
  /** When it was sent, in the medium's count: what a flush covers. */
  readonly submitSeq: number;
  /** Blocks of a write that have reached the cache already: the first so many. */
  cachedBlocks: number;
  /** Of a ghost: what its memory held when its daemon died. */
  values?: readonly SectorValue[];
}

export interface DiskOptions {
  readonly name: string;
  readonly sectors: number;
  readonly limits: QueueLimits;
  /** First sector of the leg's part: sectors are labelled from there. */
  readonly dataOffset: number;
  /** What it holds before anybody has written. */
  readonly fill: SectorValue;
  readonly latencyUs: number;
  /** From this sector on it holds real bytes: a leg's metadata. */
  readonly metadataStart?: number;
  /** How long it will be when somebody has made it longer; left out: nobody does. */
  readonly grownSectors?: number;
  readonly zeroReporting?: ZeroReporting;
}

/** Whether a disk says what reads as zeros: as a file does, as a server does, or as a liar would. */
export type ZeroReporting = 'never' | 'at once' | 'when asked' | 'falsely';

/**
 * A disk: a medium, faults, latency. It outlives the daemon; `loop` is that of the daemon which has
 * it open now. Bios end out of order, writes land in two steps, memory is read when a write lands,
 * not when it is sent.
 */
export class SimDisk implements BlockDevice {
  readonly name: string;
  sectors: number;
  readonly limits: QueueLimits;
  readonly medium: Medium;
  readonly faults: DiskFaults;
  /** Told of each bio that is sent, for checkers that watch the legs. */
  onSubmit: ((bio: Bio) => void) | null = null;
  /** The world's step at which a fault last struck; -1: never. */
  lastFaultStep = -1;
  /** It has been slower than it should be, if only once. */
  hasBeenSlow = false;
  /** The world's count of steps. */
  getStep = (): number => 0;
  metadataStart: number;
  /** How long it was when a leg's metadata was laid at its end, as the daemon's state directory knows. */
  formattedSectors: number;
  /** Metadata was laid anew, at another end: the daemon knows nothing of what is where it was before. */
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
  private readonly dataOffset: number;
  private readonly transfers = new Set<Transfer>();
  private readonly queries = new Set<ZeroQuery>();
  private stallEndMs = 0;
  /** Bytes in its cache, where `faults.bytesPerMs` says how fast that is written. */
  private cachedBytes = 0;
  private changeCount = 0;

  constructor(options: DiskOptions, clock: SimClock, prng: Prng) {
    this.name = options.name;
    this.sectors = options.sectors;
    this.formattedSectors = options.sectors;
    this.limits = options.limits;
    this.dataOffset = options.dataOffset;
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
    if (this.openLoop === null) throw new Error('simulator: a disk nobody has open');
    return this.openLoop;
  }

  get isOpen(): boolean {
    return this.openLoop !== null;
  }

  /** When all it was given while it was stuck has ended. */
  get stalledUntilMs(): number {
    return this.transfers.size + this.queries.size > 0 ? this.stallEndMs : 0;
  }

  /**
   * Grows with every change of what a crash now would leave here: the medium, the writes under way (a
   * crash may land them; their memory does not change meanwhile), a fault used up.
   */
  get stateVersion(): number {
    return this.changeCount + this.medium.stateVersion;
  }

  /** It draws from here on as another disk's story. */
  reseed(seed: number): void {
    Object.assign(this.prng, new Prng(seed));
  }

  /** Tells whether all that is under way now has ended. */
  trackInFlight(): () => boolean {
    const inFlightNow = [...this.transfers];
    return () => !inFlightNow.some((transfer) => this.transfers.has(transfer));
  }

  get inFlight(): number {
    return this.transfers.size;
  }

  /** `believed`: by the record the leg is in sync. */
  open(loop: Loop, isTrusted: boolean): void {
    if (isTrusted) this.medium.restoreUnrecordedLoss();
    else this.medium.evictLostBlocks();
    this.openLoop = loop;
  }

  /**
   * Makes the disk latch a failed sync as both engines do. Only for scenarios without a restart, because the latch
   * belongs to one daemon.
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

  /** The daemon lets go of it: nothing may be under way, nothing may come. */
  close(): void {
    if (this.transfers.size + this.queries.size > 0)
      throw new SimFailure('I18', `${this.name} closed in mid-transfer`);
    this.openLoop = null;
  }

  submit(bio: Bio): void {
    if (this.openLoop === null) throw new SimFailure('I12', `${this.name} is not ours any more`);
    this.onSubmit?.(bio);
    if (this.syncError?.admit(bio) === false) {
      this.syncError.end(bio, ERRNO.EIO);
      return;
    }
    const transfer: Transfer = { bio, submitSeq: this.medium.currentSeq, cachedBlocks: 0 };
    this.transfers.add(transfer);
    if (isWriteOp(bio.op)) this.changeCount += 1;
    const delayUs = this.faults.consumeDelayUs(bio);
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
      // Who had sent it may have died, on a machine of its own.
      if (this.transfers.has(transfer)) this.finish(transfer);
    });
  }

  /** Transfers of a daemon that was killed which are still on their way. */
  private orphanedWrites: Transfer[] = [];

  /** `linger`: it is killed, and the kernel has not yet torn down what it had sent. */
  onDaemonKilled(writesLinger: boolean): void {
    const writes = [...this.transfers].filter(
      ({ bio }) => isWriteOp(bio.op) && bioError(this, bio) === 0,
    );
    if (!writesLinger || writes.length === 0) {
      this.abortTransfers();
      return;
    }
    // The memory of a process that is gone is still the transfer's.
    this.orphanedWrites = writes.map((transfer) => ({
      ...transfer,
      values: this.decodePayload(transfer.bio),
    }));
    this.transfers.clear();
    this.openLoop = null;
    this.stallEndMs = 0;
  }

  /** What lingers has landed, or not, or in part. `told`: a later daemon has acknowledged something. */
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

  /** The daemon is dead: each transfer has landed, or not, or in part. The cache stays. */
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

  /** Its device is as long as before, and what was behind the cut is not there any more. */
  restoreSize(): void {
    const { blockSectors } = this.medium;
    this.medium.discardFrom(Math.floor(this.faults.truncatedAt / blockSectors) * blockSectors);
    this.faults.truncatedAt = Infinity;
    this.faults.hasReportedTruncation = false;
  }

  /** Somebody else has had it; `keepsMetadata`: and has not touched what is behind the data. */
  overwrite(value: SectorValue, keepsMetadata: boolean): void {
    this.medium.overwrite(value, Math.min(this.metadataStart, this.sectors));
    if (!keepsMetadata && this.metadataStart < this.sectors)
      this.medium.clearFrom(this.metadataStart);
  }

  powerCut(): void {
    this.abortTransfers();
    this.medium.powerCut(this.prng);
  }

  private isZeroAt(sector: number): boolean {
    return sector < this.metadataStart && wordAt(this.medium.visible, sector) === ZEROS;
  }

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

  /** What it holds when it answers. */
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

  /** As of a page cache: metadata (REQ_FLAG.META) does not wait for the rest. */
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

  private pickLatencyUs(): number {
    const base = 1 + this.prng.below(this.latencyUs);
    const tail = this.prng.ratio(1, 50) ? 20 : 1;
    const { stallUs, latencyFactor } = this.faults;
    if (latencyFactor > 1) this.hasBeenSlow = true;
    const stall = stallUs === 0 ? 0 : stallUs + this.prng.below(stallUs);
    return base * tail * latencyFactor + stall;
  }

  private finish(transfer: Transfer): void {
    const { bio } = transfer;
    const validationErrno = bioError(this, bio);
    bio.error = validationErrno === 0 ? this.execute(transfer) : validationErrno;
    this.transfers.delete(transfer);
    if (isWriteOp(bio.op)) this.changeCount += 1;
    if (bio.error === ERRNO.EIO && needsSync(bio)) this.syncError?.set();
    if (this.syncError === null) this.loop.defer(bio);
    else this.syncError.end(bio, bio.error);
  }

  private execute(transfer: Transfer): number {
    const { bio } = transfer;
    const errno = this.faults.trigger(bio);
    if (errno !== 0) {
      this.lastFaultStep = this.getStep();
      this.changeCount += 1;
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
      else encodeSector(words, wordOffset, value, sector - this.dataOffset);
    });
  }

  private flush(transfer: Transfer, errno: number): void {
    if (errno === 0) this.medium.flush(transfer.submitSeq);
    else this.medium.loseRandomBlocks(this.prng);
  }

  private write(transfer: Transfer, errno: number): void {
    const { bio } = transfer;
    const { blockSectors } = this.medium;
    const first = bio.sector / blockSectors;
    const last = (bio.sector + bio.sectors) / blockSectors - 1;
    const isFua = (bio.flags & REQ_FLAG.FUA) !== 0;
    // A flush that failed meanwhile may have lost the part that had landed.
    if (isFua) transfer.cachedBlocks = 0;
    if (errno === 0) this.applyBlocks(transfer, this.countBlocks(bio));
    else if (errno === ERRNO.EIO) this.applyRandomBlocks(transfer);
    this.medium.onWriteDone(first, last);
    if (errno === 0 && isFua) this.medium.flushRange(first, last);
    // The errno of a FUA may be that of its sync: what else was in the cache went with it (D8).
    if (errno === ERRNO.EIO && isFua) this.medium.loseRandomBlocks(this.prng);
  }

  private countBlocks(bio: Bio): number {
    return bio.sectors / this.medium.blockSectors;
  }

  /** Blocks up to `count` of the transfer reach the cache. */
  private applyBlocks(transfer: Transfer, count: number): void {
    if (count <= transfer.cachedBlocks) return;
    const values = this.decodePayload(transfer.bio);
    for (let i = transfer.cachedBlocks; i < count; i += 1) this.applyBlock(transfer.bio, values, i);
    transfer.cachedBlocks = count;
  }

  private applyRandomBlocks(transfer: Transfer): void {
    const values = transfer.values ?? this.decodePayload(transfer.bio);
    for (let i = transfer.cachedBlocks; i < this.countBlocks(transfer.bio); i += 1) {
      if (this.prng.ratio(1, 2)) this.applyBlock(transfer.bio, values, i);
    }
  }

  private applyBlock(bio: Bio, values: readonly SectorValue[], index: number): void {
    const { blockSectors } = this.medium;
    const block = bio.sector / blockSectors + index;
    this.medium.writeToCache(block, values.slice(index * blockSectors, (index + 1) * blockSectors));
    this.faults.onBlockWritten(block);
  }

  private decodePayload(bio: Bio): SectorValue[] {
    if (bio.op !== REQ_OP.WRITE) return new Array<SectorValue>(bio.sectors).fill(ZEROS);
    const values: SectorValue[] = [];
    forEachSector(bio, (words, wordOffset, index) => {
      const sector = bio.sector + index;
      const isRaw = sector >= this.metadataStart;
      values.push(
        isRaw
          ? this.raw.intern(words, wordOffset)
          : decodeSector(words, wordOffset, sector - this.dataOffset),
      );
    });
    return values;
  }
}
