import { assert } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import { bytesOfSectors, sectorsFloor } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { byteOfRegion, DISK_LOG_BITS_AT, diskLogBytes, writeDiskLog } from './dm-log-format.ts';
import { RegionBits } from './bitset.ts';
import type { DirtyMap, RegionStates } from './store.ts';
import { errnosOf } from '../format/write.ts';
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
export class KernelLogMap implements DirtyMap, DmIoOwner {
  /** One bit does not say which leg: a leg that is out by the record is filled from the start. */
  readonly keepsLacks = false;
  readonly isOnLegs = false;
  readonly blocks: number;
  private readonly device: BlockDevice;
  private readonly regions: number;
  /** The whole log, as it was written last. */
  private readonly image: Uint8Array;
  /** Regions that are 0 in the log as it was written last, because a leg lacks them. */
  private readonly held: RegionBits;
  /** Blocks of which nobody knows what is on the device. */
  private readonly unknown: RegionBits;
  private client: DmIoClient | null = null;
  private readonly request = new DmIoRequest();
  private health: LogHealth = 'A';
  private set: Mirror | null = null;
  /** Blocks of the write under way; none: there is none. */
  private writing: readonly number[] = [];
  private isFlushing = false;
  private done: (errno: number) => void = () => undefined;

  /** `found`: the log as it was read; null: there is none, the device holds zeros. */
  constructor(device: BlockDevice, dirty: RegionBits, found: Uint8Array | null) {
    const length = diskLogBytes(dirty.total, device.limits.logicalBlockSize);
    assert(bytesOfSectors(device.sectors) >= length, 'the dirty log is larger than its device');
    this.device = device;
    this.regions = dirty.total;
    this.image = new Uint8Array(length);
    if (found !== null) this.image.set(found.subarray(0, length));
    writeDiskLog(this.image, dirty);
    this.blocks = Math.ceil(length / LOG_BLOCK_BYTES);
    this.held = new RegionBits(this.regions);
    this.unknown = new RegionBits(this.blocks);
    this.request.owner = this;
    // The write carries the flag as well as the flush, because the superblock may be on the same device. Otherwise a
    // superblock update could clear an error that has dropped a log write whose flush is not submitted yet.
    this.request.flags = REQ_FLAG.CLEAR_ERROR;
  }

  /** The log's part of the kernel's status line. */
  get statusWords(): string {
    return `3 disk ${this.device.name} ${this.health}`;
  }

  attach(set: Mirror): void {
    this.set = set;
    this.client = new DmIoClient(this.device.loop);
  }

  blockOf(region: number): number {
    return Math.floor(byteOfRegion(region) / LOG_BLOCK_BYTES);
  }

  regionsOf(block: number): { readonly first: number; readonly last: number } | null {
    const start = Math.max(DISK_LOG_BITS_AT, block * LOG_BLOCK_BYTES);
    const first = (start - DISK_LOG_BITS_AT) * 8;
    if (first >= this.regions) return null;
    const end = ((block + 1) * LOG_BLOCK_BYTES - DISK_LOG_BITS_AT) * 8;
    return { first, last: Math.min(this.regions, end) - 1 };
  }

  usedBlocks(used: RegionBits): void {
    used.setRange(0, this.blocks - 1);
  }

  lackBlocksDue(due: RegionBits): void {
    due.addAll(this.unknown);
    const lacked = this.lacked();
    if (lacked.count === 0 && this.held.count === 0) return;
    for (let block = 0; block < this.blocks; block += 1) {
      const range = this.regionsOf(block);
      if (range === null || !lacked.differsIn(this.held, range.first, range.last)) continue;
      due.setRange(block, block);
    }
  }

  lackBlocksOf(_slot: number, due: RegionBits): void {
    this.usedBlocks(due);
  }

  write(
    blocks: readonly number[],
    log: RegionStates,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void {
    assert(this.writing.length === 0, 'two writes of the disk log at once');
    this.writing = blocks;
    this.done = done;
    const lacked = this.lacked();
    for (const block of blocks) this.encode(block, log, lacked, mayClear);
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
      const errno = errnosOf(request).find((each) => each !== ERRNO.OK) ?? ERRNO.EIO;
      this.end(errno, this.isFlushing ? 'F' : 'D');
    } else if (this.isFlushing) {
      this.end(ERRNO.OK, 'A');
    } else {
      this.isFlushing = true;
      request.op = REQ_OP.FLUSH;
      request.memory.setNone();
      request.clearRegions();
      request.addRegion(this.device, 0, 0);
      this.client?.submit(request);
    }
  }

  private end(errno: number, health: LogHealth): void {
    for (const block of this.writing) {
      if (errno === ERRNO.OK) this.unknown.clear(block);
      else this.unknown.setRange(block, block);
    }
    this.writing = [];
    this.isFlushing = false;
    if (health !== this.health) this.tellHealth(errno, health);
    this.done(errno);
  }

  private tellHealth(errno: number, health: LogHealth): void {
    const { device, owner } = this;
    this.health = health;
    if (health === 'A') {
      owner.log.info({ device: owner.name, log: device.name }, 'the dirty log is writable again');
      return;
    }
    owner.emit({
      kind: 'log-failed',
      leg: null,
      logDevice: device.name,
      operation: health === 'F' ? 'flush' : 'write',
      errno: errnoName(errno),
    });
  }

  /** The regions of the block, and which of them are 0 only because a leg lacks them. */
  private encode(block: number, log: RegionStates, lacked: RegionBits, mayClear: boolean): void {
    const range = this.regionsOf(block);
    if (range === null) return;
    const { image } = this;
    for (let { first: region } = range; region <= range.last; region += 1) {
      const isHeld = lacked.test(region) || (!mayClear && this.held.test(region));
      if (isHeld) this.held.setRange(region, region);
      else this.held.clear(region);
      const isClean = !isHeld && log.stateOf(region) !== REGION_STATE.DIRTY;
      const at = byteOfRegion(region);
      const mask = 1 << (region & 7);
      image[at] = isClean ? (image[at] ?? 0) | mask : (image[at] ?? 0) & ~mask;
    }
  }

  /**
   * Regions that some leg of the table lacks. A leg that is being filled may lose what has not been
   * flushed since it was copied.
   */
  private lacked(): RegionBits {
    const set = this.owner;
    const bits = new RegionBits(this.regions);
    bits.addAll(set.doubt);
    for (const leg of set.legs) {
      if (leg.state === 'in-sync') continue;
      bits.addAll(leg.outOfSync);
      if (!leg.isActive) continue;
      bits.addAll(set.unflushed);
      bits.addAll(set.covered);
    }
    return bits;
  }

  private get owner(): Mirror {
    assert(this.set !== null, 'the disk log is not attached to a mirror');
    return this.set;
  }
}
