// The origin as a block device. Reads and flushes go straight to the lower device, except for a FLUSH
// that has nothing to do.

import { ERRNO } from '../base/errno.ts';
import type { Bio } from '../block/bio.ts';
import { bioError, type BlockDevice } from '../block/device.ts';
import { EXTENT_FLAG, type Extent, type FetchCallback } from '../block/extent.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { isWriteOp, REQ_OP } from '../block/op.ts';
import type { Store } from './store.ts';
import type { WritePath } from './write-path.ts';

/**
 * One way to reach the origin. Clients, an incoming transfer and a rollback each have their own
 * device, and at most one of the three is open at a time.
 */
export class OriginDevice implements BlockDevice {
  readonly name: string;
  readonly loop: Loop;
  /** While false, every bio fails with EBUSY. */
  isOpen = false;
  protected readonly store: Store;
  protected readonly path: WritePath;
  private readonly lower: BlockDevice;
  private lowerLimits: QueueLimits;
  private ownLimits: QueueLimits;

  constructor(name: string, store: Store, path: WritePath) {
    this.name = name;
    this.store = store;
    this.path = path;
    this.lower = store.options.lower;
    this.loop = this.lower.loop;
    this.lowerLimits = this.lower.limits;
    this.ownLimits = { ...this.lowerLimits, discardZeroes: false };
  }

  get sectors(): number {
    return this.store.header.originSectors;
  }

  /** The limits of the lower device, except that a DISCARD may leave data in place. */
  get limits(): QueueLimits {
    if (this.lower.limits !== this.lowerLimits) {
      this.lowerLimits = this.lower.limits;
      this.ownLimits = { ...this.lowerLimits, discardZeroes: false };
    }
    return this.ownLimits;
  }

  /**
   * True if nothing has been written since the newest checkpoint, whose creation has flushed all earlier
   * writes. Syncing an idle filesystem before a scheduled snapshot sends a FLUSH, which would wake the disks.
   */
  get isFlushed(): boolean {
    const { store } = this;
    const newest = store.header.checkpoints.at(-1);
    if (!this.isOpen || newest === undefined || store.isWrittenSince(newest.era)) return false;
    return store.options.hasWritebackError?.() === false;
  }

  submit(bio: Bio): void {
    const error = this.isOpen ? bioError(this, bio) : ERRNO.EBUSY;
    if (error !== 0 || (bio.op === REQ_OP.FLUSH ? this.isFlushed : bio.sectors === 0)) {
      bio.error = error;
      this.loop.defer(bio);
    } else if (isWriteOp(bio.op)) this.path.submit(bio);
    else this.lower.submit(bio);
  }

  getAllocation(sector: number, sectors: number, extent: Extent): void {
    if (this.lower.getAllocation === undefined) extent.set(sectors, EXTENT_FLAG.DATA);
    else this.lower.getAllocation(sector, sectors, extent);
  }

  fetchAllocation(sector: number, sectors: number, done: FetchCallback): boolean {
    return this.lower.fetchAllocation?.(sector, sectors, done) === true;
  }

  getMirrorState(sector: number, sectors: number, extent: Extent): void {
    if (this.lower.getMirrorState === undefined) extent.set(sectors, 0);
    else this.lower.getMirrorState(sector, sectors, extent);
  }

  progress(): number {
    return this.lower.progress?.() ?? 0;
  }
}
