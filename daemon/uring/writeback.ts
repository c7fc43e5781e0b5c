import { assert } from '../../core/base/assert.ts';
import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { IORING_OP } from './abi.ts';
import { RingOp, type IoUring } from './ring.ts';

/** sync_file_range(2): begins to write what is dirty, and does not wait for its end. */
const SYNC_FILE_RANGE_WRITE = 2;

/** In writes of the size that comes. The kernel joins what goes together into requests as long as the disk takes. */
const MAX_WRITES_PER_RANGE = 16;

/** A stretch of a device, in sectors, that has gone to the page cache and is to go on together. */
export class WritebackRange {
  start = 0;
  end = 0;

  /** False: it would be too long with the bio. */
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

/** Of the engine (engine.ts) what a writeback needs. */
interface Engine {
  readonly ring: IoUring;
  releaseWriteback(writeback: WritebackOp): void;
}

/** Whose trail it is. */
interface Device {
  readonly fd: number;
  onWritebackComplete(bio: Bio, errno: number): void;
}

/**
 * Sends a trail on its way to the disk. Left to itself the kernel begins when a tenth of the memory is
 * dirty, then makes every writer wait, and the next sync has all the rest to do.
 */
export class WritebackOp extends RingOp {
  private readonly engine: Engine;
  private device: Device | null = null;
  private bio: Bio | null = null;

  constructor(engine: Engine) {
    super();
    this.engine = engine;
    engine.ring.register(this);
  }

  /** `bio` waits for its end. */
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
