/*
 * Writes correct data over the wrong or unreadable blocks of the legs of a RAID 1 mirror. Both the
 * scrub and the resync after a crash use this once they have compared the legs.
 *
 * The caller passes the correct data to `begin`, queues extents with `add` or `addDifferences`, and
 * then calls `start`.
 */

import { assert, getItem } from '../../base/assert.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual } from './compare-bytes.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';

export interface RepairWriterOwner {
  /** Called for each extent whose write has failed. The other writes continue. */
  onRepairError(leg: Leg, errno: number): void;
  /** Called from the event loop when all writes have completed, successfully or not. */
  onRepairDone(): void;
}

interface RepairExtent {
  readonly leg: Leg;
  /** The start of the extent, in sectors from the start of the buffer. */
  readonly offsetSectors: number;
  readonly sectors: number;
}

/**
 * Writes extents of one buffer to individual legs. The writes use FUA, so that a power failure
 * cannot bring back a difference after clients have read the repaired data (invariant I6). The
 * caller must hold an exclusive range lock.
 */
export class RepairWriter implements DmIoOwner {
  /** The number of sectors queued since the last `begin`, summed over all legs. */
  sectors = 0;
  private readonly mirror: RepairContext;
  private readonly owner: RepairWriterOwner;
  private readonly request = new DmIoRequest();
  private queuedExtents: RepairExtent[] = [];
  private inFlightExtents: readonly RepairExtent[] = [];
  private buffer: Uint8Array = new Uint8Array(0);
  private sector = 0;

  constructor(mirror: RepairContext, owner: RepairWriterOwner) {
    this.mirror = mirror;
    this.owner = owner;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA;
  }

  /** Begins a new repair. `goodData` holds the correct content of the mirror from `sector` on. */
  begin(goodData: Uint8Array, sector: number): void {
    assert(this.queuedExtents.length === 0, 'a repair is already running');
    this.buffer = goodData;
    this.sector = sector;
    this.sectors = 0;
  }

  /**
   * Returns true if a write has timed out since the last call. The device may still read from that
   * write's buffer, so the caller must not reuse it.
   */
  consumeAbandonedFlag(): boolean {
    const { hasAbandonedIo } = this.request;
    this.request.hasAbandonedIo = false;
    return hasAbandonedIo;
  }

  /** Queues a write of one extent of the buffer to a leg. */
  add(leg: Leg, offsetSectors: number, sectors: number): void {
    assert(!leg.attachedDevice.limits.readOnly, 'a repair of a read-only leg');
    this.queuedExtents.push({ leg, offsetSectors, sectors });
    this.sectors += sectors;
  }

  /**
   * Queues writes for the logical blocks, among the first `sectors` sectors, in which `legData`
   * differs from the correct data.
   */
  addDifferences(leg: Leg, legData: Uint8Array, sectors: number): void {
    const step = this.mirror.blockSectors;
    let start = -1;
    for (let offset = 0; offset < sectors; offset += step) {
      const isSame = isEqual(
        this.buffer,
        legData,
        sectorsToBytes(offset),
        sectorsToBytes(offset + step),
      );
      if (!isSame && start < 0) start = offset;
      if (isSame && start >= 0) {
        this.add(leg, start, offset - start);
        start = -1;
      }
    }
    if (start >= 0) this.add(leg, start, sectors - start);
  }

  /**
   * Submits the queued writes, except those to legs that have failed in the meantime. Returns false
   * if there is nothing to write, in which case `onRepairDone` is not called.
   */
  start(): boolean {
    // A leg that has failed since its extents were queued must not be written.
    this.queuedExtents = this.queuedExtents.filter(({ leg }) => leg.isActive);
    if (this.queuedExtents.length === 0) return false;
    this.submitBatch();
    return true;
  }

  private submitBatch(): void {
    const { request } = this;
    this.inFlightExtents = this.queuedExtents.slice(0, MAX_REGIONS);
    this.queuedExtents = this.queuedExtents.slice(MAX_REGIONS);
    request.memory.setBytes(this.buffer, 0);
    request.clearRegions();
    for (const { leg, offsetSectors, sectors } of this.inFlightExtents) {
      const endSectors = offsetSectors + sectors;
      assert(leg.isActive, 'a repair writes to an inactive leg');
      assert(sectorsToBytes(endSectors) <= this.buffer.length, 'a repair exceeds its buffer');
      assert(this.sector + endSectors <= this.mirror.sectors, 'a repair is outside the data area');
      leg.beginIo();
      request.addRegion(leg.attachedDevice, this.sector + offsetSectors, sectors, offsetSectors);
    }
    this.mirror.ioClient.submit(request);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const { leg } of this.inFlightExtents) leg.finishIo();
    for (const [i, { leg }] of this.inFlightExtents.entries()) {
      if (!request.errorBits.test(i)) continue;
      this.owner.onRepairError(leg, getItem(request.regions, i).error);
    }
    this.queuedExtents = this.queuedExtents.filter(({ leg }) => leg.isActive);
    if (this.queuedExtents.length > 0) this.submitBatch();
    else this.owner.onRepairDone();
  }
}
