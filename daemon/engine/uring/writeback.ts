/*
 * Starts early writeback of background writes, such as those of a mirror resync. UringDevice
 * (engine.ts) collects these buffered writes in a WritebackRange, and passes each full range to a
 * WritebackOp.
 */

import { assert } from '../../../core/base/assert.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { IORING_OP } from '../../host/data-path/abi.ts';
import { RingOp, type IoUring } from './ring.ts';

/**
 * The sync_file_range(2) flag that starts writeback of dirty pages without waiting for completion.
 */
const SYNC_FILE_RANGE_WRITE = 2;

/**
 * The maximum size of a range, as a multiple of the size of the write that is being added to it.
 * The kernel merges the writes of a range into requests as large as the disk accepts.
 */
const MAX_WRITES_PER_RANGE = 16;

/** The sectors [start, end) that are in the page cache and will be written back together. */
export class WritebackRange {
  start = 0;
  end = 0;

  /**
   * Extends the range to cover the bio, including any gap between the two, and returns true.
   * Returns false, and changes nothing, if the range would exceed `MAX_WRITES_PER_RANGE` times the
   * size of the bio.
   */
  tryExtend(bio: Bio): boolean {
    const isEmpty = this.start === this.end;
    const start = isEmpty ? bio.sector : Math.min(this.start, bio.sector);
    const end = Math.max(isEmpty ? 0 : this.end, bio.sector + bio.sectors);
    if (end - start > bio.sectors * MAX_WRITES_PER_RANGE) return false;
    this.start = start;
    this.end = end;
    return true;
  }

  resetTo(bio: Bio): void {
    this.start = bio.sector;
    this.end = bio.sector + bio.sectors;
  }
}

interface Engine {
  readonly ring: IoUring;
  releaseWriteback(writeback: WritebackOp): void;
}

interface Device {
  readonly fd: number;
  onWritebackComplete(bio: Bio, errno: number): void;
}

/**
 * Starts writeback of a range with sync_file_range(2). By default the kernel starts writeback only
 * when a tenth of memory is dirty. It then throttles all writers, and the next sync has to write
 * everything that remains.
 */
export class WritebackOp extends RingOp {
  override readonly isDiskIo = true;
  private readonly engine: Engine;
  private device: Device | null = null;
  private bio: Bio | null = null;

  constructor(engine: Engine) {
    super();
    this.engine = engine;
    engine.ring.register(this);
  }

  /**
   * Queues sync_file_range(2) for `range` on the ring. When the kernel completes that operation,
   * `bio` is passed to `device.onWritebackComplete` with 0 or an errno.
   */
  start(device: Device, range: WritebackRange, bio: Bio): void {
    assert(this.bio === null, 'started a writeback that is already in use');
    this.device = device;
    this.bio = bio;
    const bytes = (range.end - range.start) * SECTOR_SIZE;
    const offset = range.start * SECTOR_SIZE;
    const { ring } = this.engine;
    ring.prepare(
      this,
      IORING_OP.SYNC_FILE_RANGE,
      device.fd,
      0,
      bytes,
      offset,
      SYNC_FILE_RANGE_WRITE,
    );
  }

  onComplete(result: number): void {
    const { device, bio } = this;
    assert(device !== null && bio !== null, 'completed a writeback that was not started');
    this.device = null;
    this.bio = null;
    this.engine.releaseWriteback(this);
    device.onWritebackComplete(bio, result < 0 ? -result : 0);
  }
}
