import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isEqual } from '../resync/compare-bytes.ts';
import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** Who has legs mended. */
export interface RepairWriterOwner {
  /** Some write to this leg failed; the others go on. */
  onRepairError(leg: Leg, errno: number): void;
  /** All writes have ended. Called from the loop. */
  onRepairDone(): void;
}

interface RepairExtent {
  readonly leg: Leg;
  /** Sectors from the start of the buffer. */
  readonly offsetSectors: number;
  readonly sectors: number;
}

/**
 * Writes parts of one buffer to legs where they differ from it, each part with FUA: what has been
 * compared once must be what a power cut leaves (I6). The caller holds an exclusive claim.
 */
export class RepairWriter implements DmIoOwner {
  /** Sectors written since the last `begin`, over all legs. */
  sectors = 0;
  private readonly mirror: Mirror;
  private readonly owner: RepairWriterOwner;
  private readonly request = new DmIoRequest();
  private queuedExtents: RepairExtent[] = [];
  private inFlightExtents: readonly RepairExtent[] = [];
  private buffer: Uint8Array = new Uint8Array(0);
  private sector = 0;

  constructor(mirror: Mirror, owner: RepairWriterOwner) {
    this.mirror = mirror;
    this.owner = owner;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA;
  }

  /** `truth` holds what the legs should hold from `sector` on. */
  begin(goodData: Uint8Array, sector: number): void {
    assert(this.queuedExtents.length === 0, 'a repair is already running');
    this.buffer = goodData;
    this.sector = sector;
    this.sectors = 0;
  }

  /** A leg was given up on that may still write from a buffer since this was asked last. */
  consumeAbandonedFlag(): boolean {
    const { hasAbandonedIo } = this.request;
    this.request.hasAbandonedIo = false;
    return hasAbandonedIo;
  }

  add(leg: Leg, offsetSectors: number, sectors: number): void {
    if (leg.device?.limits.readOnly === true) return;
    this.queuedExtents.push({ leg, offsetSectors, sectors });
    this.sectors += sectors;
  }

  /** Adds what of `found`, the leg's own bytes, differs from the truth, block by block. */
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

  /** False: there is nothing to write, and `mended` is not called. */
  start(): boolean {
    // A leg that has left takes no writes.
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
      assert(leg.device !== null, 'cannot repair a leg without a device');
      leg.beginIo();
      request.addRegion(
        leg.device,
        leg.startSector + this.sector + offsetSectors,
        sectors,
        offsetSectors,
      );
    }
    this.mirror.ioClient.submit(request);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const { leg } of this.inFlightExtents) leg.finishIo();
    for (const [i, { leg }] of this.inFlightExtents.entries()) {
      if (!request.errorBits.test(i)) continue;
      this.owner.onRepairError(leg, request.regions[i]?.error ?? ERRNO.EIO);
    }
    // A leg that has left takes no more writes.
    this.queuedExtents = this.queuedExtents.filter(({ leg }) => leg.isActive);
    if (this.queuedExtents.length > 0) this.submitBatch();
    else this.owner.onRepairDone();
  }
}
