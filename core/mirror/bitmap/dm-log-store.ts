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
import { getRegionErrnos } from '../format/write.ts';
import { REGION_STATE } from '../format/bitmap-format.ts';
import type { Mirror } from '../state.ts';

/** What is written at once, but for the last block of a log, which may be shorter. */
const LOG_BLOCK_BYTES = 4096;
const BLOCK_SECTORS = sectorsFloor(LOG_BLOCK_BYTES);

/** The kernel's letters: alive, a write failed, a flush failed. */
type LogHealth = 'A' | 'D' | 'F';

/**
 * The region log on a device of its own, in the kernel's format. A bit is clean only where nobody
 * writes, nothing waits for a flush, members are equal, and no leg of the table lacks the region: the
 * kernel believes all legs of a clean region.
 *
 * Each write is flushed before it is told of. Its sectors may land in any order, or some of them only:
 * nothing in one depends on another.
 */
export class DmLogStore implements BitmapStore, DmIoOwner {
  /** One bit does not say which leg: a leg that is out by the record is filled from the start. */
  readonly keepsLacks = false;
  readonly isOnLegs = false;
  readonly blockCount: number;
  private readonly device: BlockDevice;
  private readonly regions: number;
  /** The whole log, as it was written last. */
  private readonly image: Uint8Array;
  /** Regions that are 0 in the log as it was written last, because a leg lacks them. */
  private readonly writtenOutOfSync: RegionBitset;
  /** Blocks of which nobody knows what is on the device. */
  private readonly unknownBlocks: RegionBitset;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private health: LogHealth = 'A';
  private mirror: Mirror | null = null;
  /** Blocks of the write under way; none: there is none. */
  private inFlightBlocks: readonly number[] = [];
  private isFlushing = false;
  private done: (errno: number) => void = () => undefined;

  /** `found`: the log as it was read; null: there is none, the device holds zeros. */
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
    // The write carries the flag as well as the flush, because the superblock may be on the same device. Otherwise a
    // superblock update could clear an error that has dropped a log write whose flush is not submitted yet.
    this.request.flags = REQ_FLAG.CLEAR_ERROR;
  }

  /** The log's part of the kernel's status line. */
  get kernelStatusArgs(): string {
    return `3 disk ${this.device.name} ${this.health}`;
  }

  attach(mirror: Mirror): void {
    this.mirror = mirror;
    this.client = new DmIoClient(this.device.loop);
  }

  regionToBlock(region: number): number {
    return Math.floor(regionToByteOffset(region) / LOG_BLOCK_BYTES);
  }

  getBlockRegions(block: number): { readonly first: number; readonly last: number } | null {
    const start = Math.max(DISK_LOG_BITS_OFFSET, block * LOG_BLOCK_BYTES);
    const first = (start - DISK_LOG_BITS_OFFSET) * 8;
    if (first >= this.regions) return null;
    const end = ((block + 1) * LOG_BLOCK_BYTES - DISK_LOG_BITS_OFFSET) * 8;
    return { first, last: Math.min(this.regions, end) - 1 };
  }

  addUsedBlocks(used: RegionBitset): void {
    used.setRange(0, this.blockCount - 1);
  }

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

  addOutOfSyncBlocks(_slot: number, result: RegionBitset): void {
    this.addUsedBlocks(result);
  }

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

  /** The regions of the block, and which of them are 0 only because a leg lacks them. */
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
   * Regions that some leg of the table lacks. A leg that is being filled may lose what has not been
   * flushed since it was copied.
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

  private get attachedMirror(): Mirror {
    assert(this.mirror !== null, 'the disk log is not attached to a mirror');
    return this.mirror;
  }
}
