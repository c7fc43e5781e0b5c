// The `forward` target, which connects a table to a `Forwarder` (core/remote/forwarder.ts).
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../core/block/limits.ts';
import { formatForwardArgs } from '../../core/dm/target-forward.ts';
import type { Target, TargetType } from '../../core/dm/target.ts';
import type { Forwarder } from '../../core/remote/forwarder.ts';

/** The largest TRIM or WRITE_ZEROES, because the length of an NBD request has only 32 bits. */
const MAX_RANGE_SECTORS = 2 ** 30 / SECTOR_SIZE;

/** Passes every bio to a forwarder. */
export class ForwardTarget implements Target {
  readonly type: TargetType;
  readonly limits: QueueLimits;
  private readonly uri: string;
  private readonly forwarder: Forwarder;

  constructor(type: TargetType, uri: string, forwarder: Forwarder, blockBytes = SECTOR_SIZE) {
    this.type = type;
    this.uri = uri;
    this.forwarder = forwarder;
    this.limits = {
      ...DEFAULT_LIMITS,
      logicalBlockSize: blockBytes,
      maxDiscardSectors: MAX_RANGE_SECTORS,
      maxWriteZeroesSectors: MAX_RANGE_SECTORS,
      discardZeroes: false,
    };
  }

  map(bio: Bio): void {
    this.forwarder.submit(bio);
  }

  table(): string {
    return formatForwardArgs(this.uri);
  }

  status(): string {
    return '';
  }
}
