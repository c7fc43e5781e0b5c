/*
 * Decides how a file or disk executes DISCARD and WRITE_ZEROES, for both engines.
 *
 * A file uses fallocate(2) for both (zero-plan.ts). On a disk, fallocate(2) sends the zeroing command even
 * to punch a hole (`blkdev_fallocate`), and that command need not free anything (`sd_config_write_same`,
 * `nvme_setup_write_zeroes`). A DISCARD therefore always reaches a disk as BLKDISCARD (verified-discard.ts).
 *
 * The queue limits say all that is known about a device, so an engine needs nothing else to start from.
 */

import type { Bio } from '../../../core/block/bio.ts';
import type { QueueLimits } from '../../../core/block/limits.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { VerifiedDiscards, type DiscardingDisk } from './verified-discard.ts';
import { UnsupportedFallocModes } from './zero-plan.ts';

/** What one file or disk has turned out to support. */
export class Zeroing {
  readonly unsupportedModes: UnsupportedFallocModes;
  /** Null for a file, and for a disk that cannot discard. */
  readonly verifiedDiscards: VerifiedDiscards | null;

  constructor(limits: QueueLimits, disk: DiscardingDisk) {
    this.unsupportedModes = new UnsupportedFallocModes(limits);
    const canDiscard = limits.isDisk === true && limits.maxDiscardSectors > 0;
    this.verifiedDiscards = canDiscard ? new VerifiedDiscards(disk) : null;
  }

  /**
   * Starts the bio as a verified discard and returns true, or returns false if the bio is not one. A
   * WRITE_ZEROES that may free space is one if the disk has no suitable zeroing command.
   */
  tryDiscard(bio: Bio): boolean {
    if (this.verifiedDiscards === null) return false;
    const mayUnmap = bio.op === REQ_OP.WRITE_ZEROES && (bio.flags & REQ_FLAG.NOUNMAP) === 0;
    const isDiscard = bio.op === REQ_OP.DISCARD || (mayUnmap && !this.unsupportedModes.canPunch);
    if (isDiscard) this.verifiedDiscards.submit(bio);
    return isDiscard;
  }

  /** Returns `limits` without the operations that have turned out to be unsupported. */
  narrow(limits: QueueLimits): QueueLimits {
    const { canPunch, canZero } = this.unsupportedModes;
    const isDisk = limits.isDisk === true;
    const canDiscard = isDisk ? this.verifiedDiscards?.sendsDiscards === true : canPunch;
    return {
      ...limits,
      maxDiscardSectors: canDiscard ? limits.maxDiscardSectors : 0,
      maxWriteZeroesSectors: canZero ? limits.maxWriteZeroesSectors : 0,
      slowZeroes: isDisk && !canPunch,
      discardZeroes: canDiscard,
    };
  }
}
