import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import {
  locateAtDeviceEnd,
  locateOutOfSyncBitmap,
  OUT_OF_SYNC_BITS_PER_SECTOR,
  locateBitmap,
  computeBitmapLayout,
  MAX_LOGICAL_BLOCK_BYTES,
  STATES_PER_SECTOR,
  SUPERBLOCK_SECTORS,
  UNIT_SECTORS,
  type BitmapLayout,
} from '../format/layout.ts';
import { RegionBitset } from './bitset.ts';
import type { BitmapStore, RegionStateSource } from './store.ts';
import type { MirrorStateFile } from '../superblock/state-file.ts';
import { handleMetadataWriteFailure } from '../superblock/write-failed.ts';
import { getPayloadOffset, sealBitmapSector, computeMirrorTag } from '../format/bitmap-format.ts';
import type { Mirror } from '../state.ts';

const UNIT_BYTES = sectorsToBytes(UNIT_SECTORS);
const STATES_PER_UNIT = UNIT_SECTORS * STATES_PER_SECTOR;

/** Where a map is kept: on the legs, unless `file` is given. */
interface NativeStoreOptions {
  readonly file?: MirrorStateFile;
  /** Asked before each write: an errno, and there is none. `goOn` may be called from inside with 0 only. */
  readonly beforeWrite?: (proceed: (errno: number) => void) => void;
}

/** The map of format.md, written in units of 4 KiB: on the legs themselves, or in the set file. */
export class NativeBitmapStore implements BitmapStore, DmIoOwner {
  readonly keepsLacks = true;
  readonly isOnLegs: boolean;
  readonly blockCount: number;
  private readonly file: MirrorStateFile | null;
  private readonly beforeWrite: Required<NativeStoreOptions>['beforeWrite'];
  private client: DmIoClient | null = null;
  private readonly layout: BitmapLayout;
  private readonly mirrorTag: number;
  private readonly request = new DmIoRequest();
  /** Lack bits as they were sent last, by slot; none: nobody knows what is on disk. */
  private readonly lastWrittenBits = new Map<number, RegionBitset>();
  /** Lack bits that some leg's map may have, by slot: more than was sent last, where a write has failed. */
  private readonly possiblyOnDiskBits = new Map<number, RegionBitset>();
  /** Lack bits that are gone are being cleared here. */
  private pendingClears: {
    readonly slot: number;
    readonly first: number;
    readonly last: number;
  }[] = [];
  private mirror: Mirror | null = null;
  private bytes = new Uint8Array(0);
  /** Legs of the write under way, and how many runs of blocks each gets. */
  private targets: Leg[] = [];
  private extentCount = 0;
  private remainingBlocks: readonly number[] = [];
  private source: RegionStateSource | null = null;
  private mayClear = false;
  private sequence = 0;
  private done: (errno: number) => void = () => undefined;

  constructor(regions: number, mirrorUuid: string, { file, beforeWrite }: NativeStoreOptions) {
    this.file = file ?? null;
    this.beforeWrite = beforeWrite ?? ((proceed) => proceed(ERRNO.OK));
    this.isOnLegs = file === undefined;
    this.layout = computeBitmapLayout(regions);
    this.blockCount = this.layout.totalSectors / UNIT_SECTORS;
    this.mirrorTag = computeMirrorTag(mirrorUuid);
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  attach(mirror: Mirror): void {
    this.mirror = mirror;
    // An error of the file is never one of a leg.
    this.client = this.file === null ? mirror.ioClient : new DmIoClient(this.file.device.loop);
  }

  legProblem(device: Pick<BlockDevice, 'sectors' | 'limits'>, dataSectors: number): string | null {
    if (!this.isOnLegs) return null;
    const { sectors, limits } = device;
    const { regions } = this.layout;
    if (locateBitmap(sectors, regions) < dataSectors) {
      const requiredSectors =
        dataSectors + this.layout.totalSectors + 2 * SUPERBLOCK_SECTORS + UNIT_SECTORS;
      return (
        `it is too small: it has ${sectorsToBytes(sectors)} bytes, but the data ` +
        `and the metadata need ${sectorsToBytes(requiredSectors)}`
      );
    }
    if (limits.logicalBlockSize <= MAX_LOGICAL_BLOCK_BYTES) return null;
    return (
      `its logical block size is ${limits.logicalBlockSize} bytes, but the ` +
      `metadata supports at most ${MAX_LOGICAL_BLOCK_BYTES}`
    );
  }

  regionToBlock(region: number): number {
    return Math.floor(region / STATES_PER_UNIT);
  }

  getBlockRegions(block: number): { readonly first: number; readonly last: number } | null {
    const first = block * STATES_PER_UNIT;
    if (first >= this.layout.regions) return null;
    return { first, last: Math.min(this.layout.regions, first + STATES_PER_UNIT) - 1 };
  }

  addUsedBlocks(used: RegionBitset): void {
    used.setRange(0, Math.ceil(this.layout.stateSectors / UNIT_SECTORS) - 1);
    for (const { slot } of this.listRecordedLegs()) this.addOutOfSyncBlocks(slot, used);
  }

  addChangedOutOfSyncBlocks(due: RegionBitset): void {
    for (const leg of this.listRecordedLegs()) {
      const lastWritten = this.lastWrittenBits.get(leg.slot);
      if (lastWritten === undefined) {
        this.addOutOfSyncBlocks(leg.slot, due);
        continue;
      }
      const outOfSync = this.computeOutOfSync(leg);
      for (let i = 0; i < this.layout.outOfSyncSectors; i += 1) {
        const first = i * OUT_OF_SYNC_BITS_PER_SECTOR;
        const last = Math.min(this.layout.regions, first + OUT_OF_SYNC_BITS_PER_SECTOR) - 1;
        if (!outOfSync.differsInRange(lastWritten, first, last)) continue;
        const block = Math.floor((locateOutOfSyncBitmap(this.layout, leg.slot) + i) / UNIT_SECTORS);
        due.setRange(block, block);
      }
    }
  }

  addOutOfSyncBlocks(slot: number, due: RegionBitset): void {
    const first = locateOutOfSyncBitmap(this.layout, slot);
    const last = first + this.layout.outOfSyncSectors - 1;
    due.setRange(Math.floor(first / UNIT_SECTORS), Math.floor(last / UNIT_SECTORS));
  }

  write(
    blocks: readonly number[],
    source: RegionStateSource,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void {
    this.source = source;
    this.mayClear = mayClear;
    this.done = done;
    this.sequence += 1;
    this.remainingBlocks = blocks;
    this.beforeWrite((errno) => (errno === ERRNO.OK ? this.submitBatch() : done(errno)));
  }

  /** As many runs of neighbours as one request may have regions; the rest goes in the next. */
  private submitBatch(): void {
    const { request, file } = this;
    const isTarget = (leg: Leg): boolean => leg.isActive && leg.device !== null;
    this.targets = file === null ? this.attachedMirror.legs.filter(isTarget) : [];
    const locations = file === null ? this.targets : [locateAtDeviceEnd(file.device)];
    const maxExtents = Math.max(1, Math.floor(MAX_REGIONS / Math.max(1, locations.length)));
    const extents = coalesceBlocks(this.remainingBlocks, maxExtents);
    const blockCount = extents.reduce((sum, extent) => sum + extent.count, 0);
    const blocks = this.remainingBlocks.slice(0, blockCount);
    this.remainingBlocks = this.remainingBlocks.slice(blockCount);
    this.extentCount = extents.length;
    this.encode(blocks);
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const leg of this.targets) leg.beginIo();
    for (const { device, deviceSectors } of locations) {
      if (device === null) continue;
      const start = locateBitmap(deviceSectors, this.layout.regions);
      let memoryOffset = 0;
      for (const { first, count } of extents) {
        const sectors = count * UNIT_SECTORS;
        request.addRegion(device, start + first * UNIT_SECTORS, sectors, memoryOffset);
        memoryOffset += sectors;
      }
    }
    this.client?.submit(request);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const leg of this.targets) leg.finishIo();
    const errno = this.handleErrors(request);
    if (errno !== 0) {
      // What is on disk is not known any more.
      this.lastWrittenBits.clear();
      this.pendingClears = [];
      this.done(errno);
      return;
    }
    this.applyPendingClears();
    if (this.remainingBlocks.length > 0) {
      this.submitBatch();
    } else {
      this.done(ERRNO.OK);
    }
  }

  /** All legs have what was sent, and no more. */
  private applyPendingClears(): void {
    for (const { slot, first, last } of this.pendingClears) {
      const possiblyOnDisk = getOrCreateBitset(this.possiblyOnDiskBits, slot, this.layout.regions);
      possiblyOnDisk.clearRange(first, last);
      possiblyOnDisk.addRangeFrom(
        getOrCreateBitset(this.lastWrittenBits, slot, this.layout.regions),
        first,
        last,
      );
    }
    this.pendingClears = [];
  }

  /** A leg that did not take it is out, if a member did; else it is nobody's fault, and an errno. */
  private handleErrors(request: DmIoRequest): number {
    if (this.file !== null) {
      const errno = this.getTargetErrno(request, 0);
      this.file.reportWriteResult(errno);
      return errno;
    }
    const errnos = this.targets.map((_, i) => this.getTargetErrno(request, i));
    const inSyncLegSucceeded = this.targets.some(
      (leg, i) => leg.state === 'in-sync' && errnos[i] === 0,
    );
    if (!inSyncLegSucceeded) {
      this.attachedMirror.markBroken();
      return handleMetadataWriteFailure(this.attachedMirror, this.targets, errnos);
    }
    for (const [i, leg] of this.targets.entries()) {
      const errno = errnos[i] ?? 0;
      if (errno !== 0 && leg.isActive) this.attachedMirror.legErrors.failLeg(leg, 'write', errno);
    }
    return ERRNO.OK;
  }

  /** Of a leg's runs; lack of room hides no other error. */
  private getTargetErrno(request: DmIoRequest, target: number): number {
    let errno = 0;
    for (let extentIndex = 0; extentIndex < this.extentCount; extentIndex += 1) {
      const index = target * this.extentCount + extentIndex;
      if (!request.errorBits.test(index)) continue;
      errno = request.regions[index]?.error ?? ERRNO.EIO;
      if (errno !== ERRNO.ENOSPC) return errno;
    }
    return errno;
  }

  private encode(blocks: readonly number[]): void {
    const length = blocks.length * UNIT_BYTES;
    if (this.bytes.length < length || this.request.hasAbandonedIo)
      this.bytes = new Uint8Array(length);
    this.request.hasAbandonedIo = false;
    this.bytes.fill(0, 0, length);
    const outOfSyncBySlot = new Map<number, RegionBitset>();
    for (const [i, block] of blocks.entries()) {
      for (let k = 0; k < UNIT_SECTORS; k += 1) {
        const offset = i * UNIT_BYTES + k * SECTOR_SIZE;
        const index = block * UNIT_SECTORS + k;
        if (index < this.layout.stateSectors) this.encodeStateSector(offset, index);
        else this.encodeOutOfSyncSector(offset, index, outOfSyncBySlot);
        sealBitmapSector(this.bytes, offset, index, this.mirrorTag, this.sequence);
      }
    }
  }

  private encodeStateSector(offset: number, index: number): void {
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(this.layout.regions, first + STATES_PER_SECTOR);
    const payloadOffset = getPayloadOffset(offset);
    for (let region = first; region < end; region += 1) {
      this.bytes[payloadOffset + region - first] = this.source?.getRegionState(region) ?? 0;
    }
  }

  private encodeOutOfSyncSector(
    offset: number,
    index: number,
    outOfSyncBySlot: Map<number, RegionBitset>,
  ): void {
    const sectionOffset = index - this.layout.stateSectors;
    const slot = Math.floor(sectionOffset / this.layout.outOfSyncSectors);
    const leg = this.listRecordedLegs().find((candidate) => candidate.slot === slot);
    if (leg === undefined) return;
    const first = (sectionOffset % this.layout.outOfSyncSectors) * OUT_OF_SYNC_BITS_PER_SECTOR;
    const last = Math.min(this.layout.regions, first + OUT_OF_SYNC_BITS_PER_SECTOR) - 1;
    let outOfSync = outOfSyncBySlot.get(slot);
    if (outOfSync === undefined) {
      outOfSync = this.computeOutOfSync(leg);
      outOfSyncBySlot.set(slot, outOfSync);
    }
    const lastWritten = getOrCreateBitset(this.lastWrittenBits, slot, this.layout.regions);
    const possiblyOnDisk = getOrCreateBitset(this.possiblyOnDiskBits, slot, this.layout.regions);
    lastWritten.clearRange(first, last);
    lastWritten.addRangeFrom(outOfSync, first, last);
    if (this.mayClear) this.pendingClears.push({ slot, first, last });
    else lastWritten.addRangeFrom(possiblyOnDisk, first, last);
    possiblyOnDisk.addRangeFrom(lastWritten, first, last);
    const payloadOffset = getPayloadOffset(offset);
    for (
      let region = lastWritten.next(first);
      region >= 0 && region <= last;
      region = lastWritten.next(region + 1)
    ) {
      const bit = region - first;
      this.bytes[payloadOffset + (bit >> 3)] =
        (this.bytes[payloadOffset + (bit >> 3)] ?? 0) | (1 << (bit & 7));
    }
  }

  /** Until its removal is durable a leg may be found again, and must not have lost its bits. */
  private listRecordedLegs(): readonly Leg[] {
    return [...this.attachedMirror.legs, ...this.attachedMirror.removingLegs];
  }

  /**
   * What is to be said of a leg: of a member nothing. A leg that is being filled may lose what has
   * not been flushed since it was copied.
   */
  private computeOutOfSync(leg: Leg): RegionBitset {
    const bits = new RegionBitset(this.layout.regions);
    if (leg.state === 'in-sync') return bits;
    bits.addAll(leg.outOfSync);
    if (!leg.isActive) return bits;
    bits.addAll(this.attachedMirror.unflushed);
    bits.addAll(this.attachedMirror.flushingRegions);
    return bits;
  }

  private get attachedMirror(): Mirror {
    assert(this.mirror !== null, 'the bitmap store is not attached to a mirror');
    return this.mirror;
  }
}

function getOrCreateBitset(
  map: Map<number, RegionBitset>,
  slot: number,
  regions: number,
): RegionBitset {
  let bits = map.get(slot);
  if (bits === undefined) {
    bits = new RegionBitset(regions);
    map.set(slot, bits);
  }
  return bits;
}

/** Neighbours among sorted blocks, the first `most` runs of them. */
function coalesceBlocks(
  blocks: readonly number[],
  maxExtents: number,
): { readonly first: number; count: number }[] {
  const extents: { readonly first: number; count: number }[] = [];
  for (const block of blocks) {
    const extent = extents.at(-1);
    if (extent !== undefined && extent.first + extent.count === block) extent.count += 1;
    else if (extents.length < maxExtents) extents.push({ first: block, count: 1 });
    else break;
  }
  return extents;
}
