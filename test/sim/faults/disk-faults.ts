import type { Bio } from '../../../core/block/bio.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { isWriteOp, REQ_OP, type ReqOp } from '../../../core/block/op.ts';

export type FaultKind = 'read' | 'write' | 'flush' | 'zeroes';

/** Fails requests of one kind that touch a range, `left` times. */
export interface Fault {
  readonly kind: FaultKind;
  readonly first: number;
  readonly last: number;
  readonly errno: number;
  remaining: number;
}

/** Transfers that touch a range take so much longer, `left` of them. */
interface DelayRule {
  readonly first: number;
  readonly last: number;
  readonly delayUs: number;
  remaining: number;
}

/** What is wrong with one disk just now. */
export class DiskFaults {
  private faults: Fault[] = [];
  private delays: DelayRule[] = [];
  /** Blocks that cannot be read until they are written again. */
  private readonly badBlocks = new Set<number>();
  private readonly blockSectors: number;
  /** Latencies are multiplied by it. */
  latencyFactor = 1;
  /** Above 0 the disk is stuck: what it is given now ends so long after, more or less. */
  stallUs = 0;
  /** Its cache takes all at once, and goes to the platter so fast: a FLUSH waits for that. */
  bytesPerMs = Infinity;
  /** The disk is shorter than it was: from this sector on it answers ENXIO. */
  truncatedAt = Infinity;
  /** It has done so. */
  hasReportedTruncation = false;
  /** Bios that a fault of each kind would have struck, wherever it was. */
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

  /** How much longer than others this bio takes. */
  consumeDelayUs(bio: Bio): number {
    const match = this.delays.find(
      ({ first, last }) => bio.sector <= last && first < bio.sector + bio.sectors,
    );
    if (match === undefined) return 0;
    match.remaining -= 1;
    if (match.remaining === 0) this.delays = this.delays.filter((other) => other !== match);
    return match.delayUs;
  }

  addBadBlocks(first: number, last: number): void {
    for (let sector = first; sector <= last; sector += 1) {
      this.badBlocks.add(Math.floor(sector / this.blockSectors));
    }
  }

  /** Transient and sticky faults end; latent sectors stay what they are. */
  clear(): void {
    this.faults = [];
    this.delays = [];
    this.latencyFactor = 1;
    this.stallUs = 0;
  }

  /** Of all sectors, or from this one on. */
  clearBadBlocks(from = 0): void {
    for (const block of this.badBlocks) {
      if ((block + 1) * this.blockSectors > from) this.badBlocks.delete(block);
    }
  }

  /** True when a read of these sectors would fail. */
  isUnreadable(sector: number, sectors: number): boolean {
    if (this.hasBadBlock(sector, sectors)) return true;
    const truncatedAt = sector + sectors;
    if (truncatedAt > this.truncatedAt) return true;
    return this.faults.some(
      (fault) => fault.kind === 'read' && fault.first < truncatedAt && sector <= fault.last,
    );
  }

  onBlockWritten(block: number): void {
    this.badBlocks.delete(block);
  }

  /** The errno this bio is to end with; 0: none. Uses up a transient fault. */
  trigger(bio: Bio): number {
    this.countIo(bio.op);
    if (bio.op !== REQ_OP.FLUSH && bio.sector + bio.sectors > this.truncatedAt) {
      this.hasReportedTruncation = true;
      return ERRNO.ENXIO;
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
