/*
 * Writes the bitmaps of a RAID 1 mirror in dmiod's own format (../format.md), to every active
 * leg. The `BitmapStore` interface in store.ts documents the public methods.
 *
 * Terms:
 *
 * - The bitmap area starts with the write-intent bitmap, which has one state byte per region. One
 *   out-of-sync bitmap per slot follows, with a bit for each region that the leg has missed.
 * - A block, or unit, is 4 KiB of the bitmap area. Blocks are written whole, with FUA.
 *
 * Any bitmap write may set out-of-sync bits, but only one with the argument `mayClear` may clear
 * them. Other writes keep every bit set that may already be set on disk. Before a write with
 * `mayClear`, the caller advances the generation counter in the superblocks. The next start can
 * thereby recognize a leg that was restored from an older image, for which the bitmap no longer
 * shows all missing writes (invariant D1).
 */

import { assert, getItem, getByte } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { Task } from '../../block/task.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import {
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
import { writeBitmaps } from '../format/write.ts';
import { RegionBitset } from '../bitset.ts';
import type { BitmapStore, RegionStateSource } from './store.ts';
import { handleMetadataWriteFailure } from '../legs/errors.ts';
import { getPayloadOffset, sealBitmapSector, computeMirrorTag } from '../format/bitmap-format.ts';
import type { BitmapStoreContext } from '../state.ts';

const UNIT_BYTES = sectorsToBytes(UNIT_SECTORS);
const STATES_PER_UNIT = UNIT_SECTORS * STATES_PER_SECTOR;

interface LegBitmapStoreOptions {
  /** The highest sequence number on the in-sync legs. */
  readonly sequence?: number;
  /**
   * Called before each write. The write starts on `proceed(0)` and fails on `proceed(errno)`. Only
   * `proceed(0)` may be called synchronously.
   */
  readonly beforeWrite?: (proceed: (errno: number) => void) => void;
}

/** Encodes blocks of the bitmap area from the mirror's current state and writes them. */
export class LegBitmapStore implements BitmapStore, DmIoOwner {
  private readonly beforeWrite: Required<LegBitmapStoreOptions>['beforeWrite'];
  private layout: BitmapLayout;
  private readonly mirrorUuid: string;
  private readonly mirrorTag: number;
  private readonly request = new DmIoRequest();
  /**
   * The out-of-sync bits that were last submitted, by slot. A missing entry means that the bits on
   * disk are unknown.
   */
  private readonly lastWrittenBits = new Map<number, RegionBitset>();
  /**
   * The out-of-sync bits that may be set on some leg, by slot. After a failed write, these can be
   * more than `lastWrittenBits`.
   */
  private readonly possiblyOnDiskBits = new Map<number, RegionBitset>();
  /** The ranges of regions in which the write in flight may clear out-of-sync bits. */
  private pendingClears: {
    readonly slot: number;
    readonly first: number;
    readonly last: number;
  }[] = [];
  private mirror: BitmapStoreContext | null = null;
  private bytes = new Uint8Array(0);
  /**
   * The legs to which the write in flight goes. Each leg receives the same `extentCount` extents
   * (runs of adjacent blocks).
   */
  private targets: Leg[] = [];
  private extentCount = 0;
  private remainingBlocks: readonly number[] = [];
  private source: RegionStateSource | null = null;
  private mayClear = false;
  /** The sequence number of the next write. */
  private sequence: number;
  private writesStates = false;
  /**
   * True from a shrink until the next write with `mayClear`, which follows a committed update. Until then, a
   * superblock with the old size may lead to this bitmap, and would find the out-of-sync bits at other
   * offsets. Everything but the region states is therefore written as ones, which is safe at any offset.
   */
  private mayHaveOldSuperblock = false;
  private done: (errno: number) => void = () => undefined;

  constructor(
    regions: number,
    mirrorUuid: string,
    { beforeWrite, sequence = 0 }: LegBitmapStoreOptions,
  ) {
    // Start again from 0 long before the 32 bits overflow.
    this.sequence = sequence < 2 ** 31 ? sequence : 0;
    this.beforeWrite = beforeWrite ?? ((proceed) => proceed(ERRNO.OK));
    this.layout = computeBitmapLayout(regions);
    this.mirrorUuid = mirrorUuid;
    this.mirrorTag = computeMirrorTag(mirrorUuid);
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META | REQ_FLAG.CLEAR_ERROR;
  }

  get blockCount(): number {
    return this.layout.totalSectors / UNIT_SECTORS;
  }

  *writeCopy(
    regions: number,
    source: RegionStateSource,
    ends: ReadonlyMap<Leg, number>,
  ): Task<{ readonly errno: number; readonly leg: Leg | null }> {
    const { mirrorUuid } = this;
    const legs = [...ends.keys()];
    const locations = [...ends].map(([leg, deviceSectors]) => ({
      device: leg.attachedDevice,
      deviceSectors,
    }));
    // Leave out the unused slots, whose bitmaps are written when a leg is added.
    const layout = computeBitmapLayout(regions);
    const lastSlot = Math.max(...this.listRecordedLegs().map(({ slot }) => slot));
    const usedSectors = locateOutOfSyncBitmap(layout, lastSlot) + layout.outOfSyncSectors;
    const totalSectors = Math.ceil(usedSectors / UNIT_SECTORS) * UNIT_SECTORS;
    const fill = (sector: Uint8Array, index: number): void => {
      // See `mayHaveOldSuperblock`. A growth has made the out-of-sync regions dirty instead.
      sector.fill(regions < this.layout.regions ? 0xff : 0);
      const first = index * STATES_PER_SECTOR;
      for (let i = 0; i < STATES_PER_SECTOR && first + i < regions; i += 1)
        sector[getPayloadOffset(0) + i] = source.getRegionState(first + i);
    };
    const image = {
      layout: { ...layout, totalSectors },
      mirrorUuid,
      fill,
      sequence: this.sequence,
    };
    for (const leg of legs) leg.beginIo();
    const errnos = yield* writeBitmaps(this.attachedMirror.ioClient, locations, image);
    for (const leg of legs) leg.finishIo();
    this.lastWrittenBits.clear();
    const failed = errnos.findIndex((errno) => errno !== ERRNO.OK);
    return { errno: errnos[failed] ?? ERRNO.OK, leg: legs[failed] ?? null };
  }

  resize(regions: number): void {
    this.mayHaveOldSuperblock = regions < this.layout.regions;
    this.layout = computeBitmapLayout(regions);
    this.lastWrittenBits.clear();
    this.possiblyOnDiskBits.clear();
  }

  attach(mirror: BitmapStoreContext): void {
    this.mirror = mirror;
  }

  validateLegDevice(
    device: Pick<BlockDevice, 'sectors' | 'limits'>,
    dataSectors: number,
  ): string | null {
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

  /**
   * Adds to `due` the blocks whose out-of-sync bits differ from those last written. If a leg's bits
   * on disk are unknown, all blocks of that leg's out-of-sync bitmap are added.
   */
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

  /**
   * Writes the sorted `blocks`, with the region states from `source`, and calls `done` with 0 or an
   * errno. The `beforeWrite` hook runs first. If the hook reports an error, nothing is written and
   * `done` receives that error.
   */
  write(
    blocks: readonly number[],
    source: RegionStateSource,
    mayClear: boolean,
    done: (errno: number) => void,
  ): void {
    this.source = source;
    this.mayClear = mayClear;
    if (mayClear) this.mayHaveOldSuperblock = false;
    this.done = done;
    this.writesStates = this.getBlockRegions(getItem(blocks, 0)) !== null;
    this.remainingBlocks = blocks;
    this.beforeWrite((errno) => (errno === ERRNO.OK ? this.submitBatch() : done(errno)));
  }

  private submitBatch(): void {
    const { request } = this;
    this.targets = this.attachedMirror.legs.filter((leg) => leg.storesMetadata);
    assert(
      this.targets.some(({ state }) => state === 'in-sync'),
      'D3: a bitmap write reaches no in-sync leg',
    );
    const maxExtents = Math.floor(MAX_REGIONS / this.targets.length);
    const extents = coalesceBlocks(this.remainingBlocks, maxExtents);
    const blockCount = extents.reduce((sum, extent) => sum + extent.count, 0);
    const blocks = this.remainingBlocks.slice(0, blockCount);
    this.remainingBlocks = this.remainingBlocks.slice(blockCount);
    this.extentCount = extents.length;
    this.encode(blocks);
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const leg of this.targets) leg.beginIo();
    for (const { attachedDevice: device, deviceSectors } of this.targets) {
      const start = locateBitmap(deviceSectors, this.layout.regions);
      let memoryOffset = 0;
      for (const { first, count } of extents) {
        assert(first + count <= this.blockCount, 'a bitmap write is outside the bitmap area');
        const sectors = count * UNIT_SECTORS;
        request.addRegion(device, start + first * UNIT_SECTORS, sectors, memoryOffset);
        memoryOffset += sectors;
      }
    }
    this.attachedMirror.ioClient.submit(request);
  }

  dmIoDone(request: DmIoRequest): void {
    assert(
      request.regionCount === this.targets.length * this.extentCount,
      'D3: a bitmap write has skipped a leg',
    );
    for (const leg of this.targets) leg.finishIo();
    const errno = this.handleErrors(request);
    if (errno !== 0) {
      // Forget which bits were last written and drop the pending clears, because the content of the
      // bitmap on disk is unknown after a failed write.
      this.lastWrittenBits.clear();
      this.pendingClears = [];
      this.done(errno);
      return;
    }
    this.applyPendingClears();
    if (this.remainingBlocks.length > 0) {
      this.submitBatch();
    } else {
      // The next number tells a later start that every in-sync leg has stored this one. That is not so
      // while the superblock still lists a leg that has been ejected.
      if (this.writesStates && !this.attachedMirror.updateQueue.blocksReads) this.sequence += 1;
      this.done(ERRNO.OK);
    }
  }

  /**
   * Removes the cleared bits from `possiblyOnDiskBits`, now that all active legs have stored the
   * batch.
   */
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

  private handleErrors(request: DmIoRequest): number {
    const errnos = this.targets.map((_, i) => this.getTargetErrno(request, i));
    const inSyncLegSucceeded = this.targets.some(
      (leg, i) => leg.state === 'in-sync' && errnos[i] === 0,
    );
    if (!inSyncLegSucceeded) {
      this.attachedMirror.markBroken();
      return handleMetadataWriteFailure(this.attachedMirror, this.targets, errnos);
    }
    for (const [i, leg] of this.targets.entries()) {
      const errno = getItem(errnos, i);
      if (errno !== 0) this.attachedMirror.legErrors.handleMetadataError(leg, errno);
    }
    return ERRNO.OK;
  }

  private getTargetErrno(request: DmIoRequest, target: number): number {
    let errno = 0;
    for (let extentIndex = 0; extentIndex < this.extentCount; extentIndex += 1) {
      const index = target * this.extentCount + extentIndex;
      if (!request.errorBits.test(index)) continue;
      errno = getItem(request.regions, index).error;
      if (errno !== ERRNO.ENOSPC) return errno;
    }
    return errno;
  }

  private encode(blocks: readonly number[]): void {
    const length = blocks.length * UNIT_BYTES;
    if (this.bytes.length < length || this.request.hasAbandonedIo)
      this.bytes = new Uint8Array(length);
    this.request.hasAbandonedIo = false;
    this.bytes.fill(this.mayHaveOldSuperblock ? 0xff : 0, 0, length);
    const outOfSyncBySlot = new Map<number, RegionBitset>();
    for (const [i, block] of blocks.entries()) {
      for (let k = 0; k < UNIT_SECTORS; k += 1) {
        const offset = i * UNIT_BYTES + k * SECTOR_SIZE;
        const index = block * UNIT_SECTORS + k;
        if (index < this.layout.stateSectors) this.encodeStateSector(offset, index);
        else if (!this.mayHaveOldSuperblock)
          this.encodeOutOfSyncSector(offset, index, outOfSyncBySlot);
        sealBitmapSector(this.bytes, offset, index, this.mirrorTag, this.sequence);
      }
    }
  }

  private encodeStateSector(offset: number, index: number): void {
    const first = index * STATES_PER_SECTOR;
    const end = Math.min(this.layout.regions, first + STATES_PER_SECTOR);
    const start = getPayloadOffset(offset) - first;
    const { bytes, source } = this;
    assert(source !== null, 'the bitmap is encoded outside a write');
    for (let region = first; region < end; region += 1)
      bytes[start + region] = source.getRegionState(region);
  }

  /**
   * Encodes sector `index` of the bitmap area, which holds out-of-sync bits, at byte `offset` of
   * the buffer, and records which bits were written. Without `mayClear`, the bits that may already
   * be on disk are included. The sector stays zero if it belongs to an unused slot.
   * `outOfSyncBySlot` caches each leg's bitmap for the current batch.
   */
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
        getByte(this.bytes, payloadOffset + (bit >> 3)) | (1 << (bit & 7));
    }
  }

  /**
   * Returns the legs whose out-of-sync bitmaps must be maintained. This includes legs whose removal
   * the superblock has not recorded yet, because such a leg is still part of the mirror after a
   * crash.
   */
  private listRecordedLegs(): readonly Leg[] {
    return [...this.attachedMirror.legs, ...this.attachedMirror.removingLegs];
  }

  /**
   * Returns the out-of-sync bits to store for a leg: none for an in-sync leg, and otherwise the
   * regions that the leg has missed. For a resyncing leg, all unflushed regions are added, because
   * a crash could lose what was copied there.
   */
  private computeOutOfSync(leg: Leg): RegionBitset {
    const bits = new RegionBitset(this.layout.regions);
    if (leg.state === 'in-sync') return bits;
    bits.addAll(leg.outOfSync);
    if (leg.isActive) this.attachedMirror.regionStates.addUnflushedTo(bits);
    return bits;
  }

  private get attachedMirror(): BitmapStoreContext {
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
