/*
 * Stores the write-intent bitmap of a RAID 1 mirror on a separate device, in the format of the
 * kernel's dm-mirror (dm-log-format.ts, ../disk-log.md). The `BitmapStore` interface in store.ts
 * documents the public methods.
 *
 * The log has one bit for each region (a fixed-size range of the mirror), and a set bit means
 * clean. A leg is one copy of the data. In this file, a region is out of sync if some leg may not
 * have its current content. A block is 4 KiB of the log.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import { sectorsToBytes, sectorsFloor } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import {
  regionToByteOffset,
  DISK_LOG_BITS_OFFSET,
  computeDiskLogBytes,
  encodeDiskLog,
} from './dm-log-format.ts';
import { RegionBitset } from './bitset.ts';
import type { BitmapStore, RegionStateSource } from './store.ts';
import { getRegionErrnos } from '../format/read.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';
import type { BitmapStoreContext } from '../state.ts';

/** The size of a block, which is the unit of log writes. The last block of a log may be shorter. */
const LOG_BLOCK_BYTES = 4096;
const BLOCK_SECTORS = sectorsFloor(LOG_BLOCK_BYTES);

/**
 * The log's status letter in dm-mirror: A for alive, D after a failed write, and F after a failed
 * flush.
 */
type LogHealth = 'A' | 'D' | 'F';

/**
 * Keeps an image of the log in memory and writes changed blocks to the log device.
 *
 * The kernel's dm-mirror trusts every leg in a clean region. A region is therefore stored as clean
 * only if all of these conditions hold:
 *
 * - No write to the region is in flight or unflushed.
 * - The region is identical on the in-sync legs.
 * - No other leg of the mirror, such as a failed or resyncing one, has missed a write there.
 *
 * Each log write is flushed before it is reported as complete. A crash may persist any subset of
 * its sectors, which is safe because no sector depends on another.
 */
export class DmLogStore implements BitmapStore, DmIoOwner {
  /**
   * The log has no separate bitmap for each leg, so a leg that was not in sync needs a full resync
   * after a restart.
   */
  readonly storesOutOfSync = false;
  readonly isOnLegs = false;
  readonly blockCount: number;
  private readonly device: BlockDevice;
  private readonly regions: number;
  /** The whole log, as last submitted to the device. */
  private readonly image: Uint8Array;
  /**
   * The regions that were out of sync when their block was last written, and are therefore not
   * clean in `image`.
   */
  private readonly writtenOutOfSync: RegionBitset;
  /** The blocks whose last write failed, so that their content on the device is unknown. */
  private readonly unknownBlocks: RegionBitset;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private health: LogHealth = 'A';
  private mirror: BitmapStoreContext | null = null;
  /** The blocks of the write in flight. Empty if no write is in flight. */
  private inFlightBlocks: readonly number[] = [];
  private isFlushing = false;
  private done: (errno: number) => void = () => undefined;

  /**
   * Builds the image, in which all regions except `dirty` are clean. `existingLog` is what the
   * device contains, or null if the device holds zeros.
   */
  constructor(device: BlockDevice, dirty: RegionBitset, existingLog: Uint8Array | null) {
    const length = computeDiskLogBytes(dirty.total, device.limits.logicalBlockSize);
    assert(sectorsToBytes(device.sectors) >= length, 'the dirty log is larger than its device');
    this.device = device;
    this.regions = dirty.total;
    this.image = new Uint8Array(length);
    if (existingLog !== null) this.image.set(existingLog.subarray(0, length));
    encodeDiskLog(this.image, dirty);
    this.blockCount = Math.ceil(length / LOG_BLOCK_BYTES);
    this.writtenOutOfSync = new RegionBitset(this.regions);
    this.unknownBlocks = new RegionBitset(this.blockCount);
    this.request.owner = this;
    // After a failed flush, a device keeps the error until it has reported it to a request with
    // CLEAR_ERROR. Both the log write and the following flush carry this flag, because the
    // superblock may be on the same device. Otherwise a superblock write could consume the error of
    // a flush that lost the log write, and the log's own flush would then wrongly succeed.
    this.request.flags = REQ_FLAG.CLEAR_ERROR;
  }

  /** The log's fields in the status line of dm-mirror. */
  get kernelStatusArgs(): string {
    return `3 disk ${this.device.name} ${this.health}`;
  }

  attach(mirror: BitmapStoreContext): void {
    this.mirror = mirror;
    this.client = new DmIoClient(this.device.loop);
  }

  /** Returns the block that holds the region's bit. */
  regionToBlock(region: number): number {
    return Math.floor(regionToByteOffset(region) / LOG_BLOCK_BYTES);
  }

  /**
   * Returns the inclusive range of regions whose bits the block holds, or null if the block holds
   * none.
   */
  getBlockRegions(block: number): { readonly first: number; readonly last: number } | null {
    const start = Math.max(DISK_LOG_BITS_OFFSET, block * LOG_BLOCK_BYTES);
    const first = (start - DISK_LOG_BITS_OFFSET) * 8;
    if (first >= this.regions) return null;
    const end = ((block + 1) * LOG_BLOCK_BYTES - DISK_LOG_BITS_OFFSET) * 8;
    return { first, last: Math.min(this.regions, end) - 1 };
  }

  /** Adds all blocks of the log to `used`. */
  addUsedBlocks(used: RegionBitset): void {
    used.setRange(0, this.blockCount - 1);
  }

  /**
   * Adds the blocks whose out-of-sync regions have changed since their last write, and the blocks
   * whose last write failed.
   */
  addChangedOutOfSyncBlocks(result: RegionBitset): void {
    result.addAll(this.unknownBlocks);
    const outOfSync = this.computeOutOfSync();
    if (outOfSync.count === 0 && this.writtenOutOfSync.count === 0) return;
    for (let block = 0; block < this.blockCount; block += 1) {
      const range = this.getBlockRegions(block);
      if (
        range === null ||
        !outOfSync.differsInRange(this.writtenOutOfSync, range.first, range.last)
      )
        continue;
      result.setRange(block, block);
    }
  }

  /**
   * Adds the blocks that record what one leg has missed. These are all blocks, because the legs
   * share one bitmap.
   */
  addOutOfSyncBlocks(_slot: number, result: RegionBitset): void {
    this.addUsedBlocks(result);
  }

  /**
   * Updates `blocks` in the image from the region states in `source`, writes those blocks, and
   * flushes the log device. `done` then receives 0 or an errno. A region that is stored as out of
   * sync can become clean only if `mayClear` is true. Only one write may be in flight at a time.
   */
  write(
    blocks: readonly number[],
    source: RegionStateSource,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void {
    assert(this.inFlightBlocks.length === 0, 'two writes of the disk log at once');
    this.inFlightBlocks = blocks;
    this.done = done;
    const outOfSync = this.computeOutOfSync();
    for (const block of blocks) this.encode(block, source, outOfSync, mayClear);
    const { request } = this;
    request.op = REQ_OP.WRITE;
    request.memory.setBytes(this.image, 0);
    request.clearRegions();
    for (const block of blocks) {
      const first = block * BLOCK_SECTORS;
      const sectors = Math.min(BLOCK_SECTORS, sectorsFloor(this.image.length) - first);
      request.addRegion(this.device, first, sectors, first);
    }
    this.client?.submit(request);
  }

  /**
   * Handles the completion of a log write by submitting a flush, and the completion of that flush
   * by reporting the result. A failed write is reported at once, without a flush.
   */
  dmIoDone(request: DmIoRequest): void {
    if (!request.errorBits.isEmpty) {
      const errno =
        getRegionErrnos(request).find((regionErrno) => regionErrno !== ERRNO.OK) ?? ERRNO.EIO;
      this.finishWrite(errno, this.isFlushing ? 'F' : 'D');
    } else if (this.isFlushing) {
      this.finishWrite(ERRNO.OK, 'A');
    } else {
      this.isFlushing = true;
      request.op = REQ_OP.FLUSH;
      request.memory.setNone();
      request.clearRegions();
      request.addRegion(this.device, 0, 0);
      this.client?.submit(request);
    }
  }

  /**
   * Ends the write in flight: records whether the content of its blocks is known, reports a change
   * of the status letter, and calls the write's callback.
   */
  private finishWrite(errno: number, health: LogHealth): void {
    for (const block of this.inFlightBlocks) {
      if (errno === ERRNO.OK) this.unknownBlocks.clear(block);
      else this.unknownBlocks.setRange(block, block);
    }
    this.inFlightBlocks = [];
    this.isFlushing = false;
    if (health !== this.health) this.reportHealth(errno, health);
    this.done(errno);
  }

  /** Records a new status letter. Emits `log-failed` for a failure, and logs a recovery. */
  private reportHealth(errno: number, health: LogHealth): void {
    const { device, attachedMirror } = this;
    this.health = health;
    if (health === 'A') {
      attachedMirror.log.info(
        { device: attachedMirror.name, log: device.name },
        'the dirty log is writable again',
      );
      return;
    }
    attachedMirror.emit({
      kind: 'log-failed',
      leg: null,
      logDevice: device.name,
      operation: health === 'F' ? 'flush' : 'write',
      errno: errnoName(errno),
    });
  }

  /**
   * Updates one block of `image`. A region is clean if it is neither dirty nor out of sync. Unless
   * `mayClear` is true, a region that was last written as out of sync still counts as such.
   */
  private encode(
    block: number,
    source: RegionStateSource,
    outOfSync: RegionBitset,
    mayClear: boolean,
  ): void {
    const range = this.getBlockRegions(block);
    if (range === null) return;
    const { image } = this;
    for (let { first: region } = range; region <= range.last; region += 1) {
      const isOutOfSync =
        outOfSync.test(region) || (!mayClear && this.writtenOutOfSync.test(region));
      if (isOutOfSync) this.writtenOutOfSync.setRange(region, region);
      else this.writtenOutOfSync.clear(region);
      const isClean = !isOutOfSync && source.getRegionState(region) !== REGION_STATE.DIRTY;
      const offset = regionToByteOffset(region);
      const mask = 1 << (region & 7);
      image[offset] = isClean ? (image[offset] ?? 0) | mask : (image[offset] ?? 0) & ~mask;
    }
  }

  /**
   * Returns the regions in which the in-sync legs may differ, or that a leg that is not in sync has
   * missed. While a leg is resyncing, all unflushed regions are included, because a crash could
   * lose what was copied to that leg.
   */
  private computeOutOfSync(): RegionBitset {
    const mirror = this.attachedMirror;
    const bits = new RegionBitset(this.regions);
    bits.addAll(mirror.inconsistent);
    for (const leg of mirror.legs) {
      if (leg.state === 'in-sync') continue;
      bits.addAll(leg.outOfSync);
      if (!leg.isActive) continue;
      bits.addAll(mirror.unflushed);
      bits.addAll(mirror.flushingRegions);
    }
    return bits;
  }

  private get attachedMirror(): BitmapStoreContext {
    assert(this.mirror !== null, 'the disk log is not attached to a mirror');
    return this.mirror;
  }
}
