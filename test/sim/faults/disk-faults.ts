/*
 * The faults that are currently injected into one simulated disk. All sector ranges include both
 * `first` and `last`.
 */

import type { Bio } from '../../../core/block/bio.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { isWriteOp, REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../../../core/mirror/checksums/block-checksum.ts';
import type { SectorRange } from '../../../core/mirror/format/layout.ts';

/**
 * The requests that a fault affects. `zeroes` means WRITE_ZEROES and DISCARD, and `write` includes
 * those two as well.
 */
export type FaultKind = 'read' | 'write' | 'flush' | 'zeroes';

/**
 * Fails the next `remaining` requests of one kind that overlap a sector range. Flush faults ignore
 * the range.
 */
export interface Fault {
  readonly kind: FaultKind;
  readonly first: number;
  readonly last: number;
  readonly errno: number;
  remaining: number;
}

/** Delays the next `remaining` requests that overlap a sector range. */
interface DelayRule {
  readonly first: number;
  readonly last: number;
  readonly delayUs: number;
  remaining: number;
}

/** Decides which requests to a disk fail or are delayed. */
export class DiskFaults {
  private faults: Fault[] = [];
  private delays: DelayRule[] = [];
  /** The 4 KiB blocks in which a read of at most that size has ever failed. */
  readonly failedReadBlocks = new Set<number>();
  /** Blocks that cannot be read until they are written again. */
  private readonly badBlocks = new Set<number>();
  private droppedRanges: SectorRange[] = [];
  private readonly blockSectors: number;
  /** A multiplier for all latencies. */
  latencyFactor = 1;
  /** If positive, the disk is stuck: each new request takes one to two times this long. */
  stallUs = 0;
  /** How long the disk retries a bad block before the read fails. The disk is paused meanwhile. */
  retryMs = 0;
  /** Until this time, the disk starts no request, like an SMR disk that reorganizes its data. */
  pausedUntilMs = 0;
  /** The number of reads that have paused the disk for `retryMs`. */
  retriedReads = 0;
  /**
   * The writeback rate of the cache. Plain writes complete without delay, and a FLUSH waits for
   * their writeback.
   */
  bytesPerMs = Infinity;
  /**
   * The first sector that a truncated disk no longer has. Requests that reach it fail with SECTORS_MISSING.
   */
  truncatedAt = Infinity;
  /** Whether a request has failed because of the truncation. */
  hasReportedTruncation = false;
  /**
   * For each kind of fault, the number of executed bios that such a fault could have affected,
   * whatever their sectors.
   */
  readonly ioCounts: Record<FaultKind, number> = { read: 0, write: 0, flush: 0, zeroes: 0 };

  constructor(blockSectors: number) {
    this.blockSectors = blockSectors;
  }

  add(fault: Fault): void {
    this.faults.push(fault);
  }

  addDelay(delay: DelayRule): void {
    this.delays.push(delay);
  }

  /** Returns the extra delay for this bio, and consumes one use of the matching rule. */
  consumeDelayUs(bio: Bio): number {
    const match = this.delays.find(
      ({ first, last }) => bio.sector <= last && first < bio.sector + bio.sectors,
    );
    if (match === undefined) return 0;
    match.remaining -= 1;
    if (match.remaining === 0) this.delays = this.delays.filter((other) => other !== match);
    return match.delayUs;
  }

  /** Makes the disk acknowledge writes to the range without storing them, until `clear`. */
  dropWrites(range: SectorRange): void {
    this.droppedRanges.push(range);
  }

  dropsWriteAt(sector: number): boolean {
    return this.droppedRanges.some(
      ({ firstSector, sectors }) => sector >= firstSector && sector < firstSector + sectors,
    );
  }

  /** Returns how long the bio waits for the end of a pause, which a read of a bad block extends. */
  consumePauseUs(bio: Bio, nowMs: number): number {
    if (this.retryMs > 0 && bio.op === REQ_OP.READ && this.hasBadBlock(bio.sector, bio.sectors)) {
      this.pausedUntilMs = Math.max(this.pausedUntilMs, nowMs) + this.retryMs;
      this.retriedReads += 1;
    }
    return Math.ceil(Math.max(0, this.pausedUntilMs - nowMs) * 1000);
  }

  /** Makes the blocks that contain sectors `first` through `last` unreadable. */
  addBadBlocks(first: number, last: number): void {
    for (let sector = first; sector <= last; sector += 1) {
      this.badBlocks.add(Math.floor(sector / this.blockSectors));
    }
  }

  /**
   * Removes all faults, delays, slowdowns and stalls. Bad blocks, a truncation and the writeback
   * rate remain.
   */
  clear(): void {
    this.faults = [];
    this.droppedRanges = [];
    this.delays = [];
    this.latencyFactor = 1;
    this.stallUs = 0;
  }

  /** Makes all blocks from sector `from` on readable again. */
  clearBadBlocks(from = 0): void {
    for (const block of this.badBlocks) {
      if ((block + 1) * this.blockSectors > from) this.badBlocks.delete(block);
    }
  }

  /** Returns whether a read of these sectors would fail. */
  isUnreadable(sector: number, sectors: number): boolean {
    if (this.hasBadBlock(sector, sectors)) return true;
    const end = sector + sectors;
    if (end > this.truncatedAt) return true;
    return this.faults.some(
      (fault) => fault.kind === 'read' && fault.first < end && sector <= fault.last,
    );
  }

  /** Makes a bad block readable again, as a disk does by remapping the block when it is written. */
  onBlockWritten(block: number): void {
    this.badBlocks.delete(block);
  }

  /**
   * Returns the errno with which the bio must fail, or 0, and consumes one use of the matching
   * fault. A truncation (SECTORS_MISSING) takes precedence over a bad block (EIO), and both take precedence
   * over the added faults. Also updates `ioCounts` and `hasReportedTruncation`.
   */
  trigger(bio: Bio): number {
    this.countIo(bio.op);
    const errno = this.consumeFault(bio);
    if (errno !== 0 && bio.op === REQ_OP.READ && bio.sectors <= CHECKSUM_BLOCK_SECTORS)
      this.failedReadBlocks.add(Math.floor(bio.sector / CHECKSUM_BLOCK_SECTORS));
    return errno;
  }

  private consumeFault(bio: Bio): number {
    if (bio.op !== REQ_OP.FLUSH && bio.sector + bio.sectors > this.truncatedAt) {
      this.hasReportedTruncation = true;
      return ERRNO.SECTORS_MISSING;
    }
    if (bio.op === REQ_OP.READ && this.hasBadBlock(bio.sector, bio.sectors)) return ERRNO.EIO;
    for (const fault of this.faults) {
      if (!matchesBio(fault, bio) || fault.remaining === 0) continue;
      fault.remaining -= 1;
      if (fault.remaining === 0) this.faults = this.faults.filter((other) => other !== fault);
      return fault.errno;
    }
    return 0;
  }

  private countIo(op: ReqOp): void {
    const { ioCounts } = this;
    if (op === REQ_OP.READ) ioCounts.read += 1;
    else if (op === REQ_OP.FLUSH) ioCounts.flush += 1;
    else ioCounts.write += 1;
    if (op === REQ_OP.WRITE_ZEROES || op === REQ_OP.DISCARD) ioCounts.zeroes += 1;
  }

  private hasBadBlock(sector: number, sectors: number): boolean {
    if (this.badBlocks.size === 0) return false;
    const last = Math.floor((sector + sectors - 1) / this.blockSectors);
    for (let block = Math.floor(sector / this.blockSectors); block <= last; block += 1) {
      if (this.badBlocks.has(block)) return true;
    }
    return false;
  }
}

function matchesBio(fault: Fault, bio: Bio): boolean {
  if (bio.op === REQ_OP.FLUSH) return fault.kind === 'flush';
  const overlaps = bio.sector <= fault.last && fault.first < bio.sector + bio.sectors;
  if (!overlaps) return false;
  if (bio.op === REQ_OP.READ) return fault.kind === 'read';
  if (fault.kind === 'zeroes') return bio.op !== REQ_OP.WRITE;
  return fault.kind === 'write' && isWriteOp(bio.op);
}
