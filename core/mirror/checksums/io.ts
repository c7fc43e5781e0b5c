/*
 * Reads and writes the checksum area of a leg. The area lies between the data and the bitmaps, and
 * holds a checksum for each 4 KiB block (../format.md).
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { Extent, EXTENT_FLAG } from '../../block/extent.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isMediaErrno, type Leg } from '../legs/leg.ts';
import { locateChecksums, type SectorRange } from '../format/layout.ts';
import { getRegionErrnos } from '../format/read.ts';
import type { ChecksumContext } from '../state.ts';
import { SECTORS_PER_UNIT } from './table.ts';

const NO_BYTES = new Uint8Array(0);
const NO_MOVE = { firstSector: 0, sectors: 0 };

/**
 * Returns the location of the checksum area on the leg's device, or null if the leg has no device
 * or no space for checksums.
 */
export function getChecksumArea(
  mirror: ChecksumContext,
  { device, deviceSectors }: Leg,
): SectorRange | null {
  const { sectors: dataSectors, regionSectors } = mirror;
  return device === null ? null : locateChecksums(deviceSectors, { dataSectors, regionSectors });
}

/** Transfers checksums between a leg and the buffer `bytes`, one request at a time. */
export class ChecksumIo implements DmIoOwner {
  bytes: Uint8Array = NO_BYTES;
  private readonly mirror: ChecksumContext;
  private readonly request = new DmIoRequest();
  private readonly reportsReadErrors: boolean;
  private leg: Leg | null = null;
  private range: SectorRange = { firstSector: 0, sectors: 0 };
  private done: (errno: number) => void = () => undefined;

  /** With `reportsReadErrors`, a range that a leg cannot read is repaired (unit-repair.ts). */
  constructor(mirror: ChecksumContext, { reportsReadErrors = true } = {}) {
    this.mirror = mirror;
    this.reportsReadErrors = reportsReadErrors;
    this.request.owner = this;
    this.request.flags = REQ_FLAG.META;
  }

  /**
   * Starts a READ, WRITE or WRITE_ZEROES of a range that is relative to the start of the leg's
   * checksum area. For a WRITE, `bytes` must already hold the data. `done` is called from the event
   * loop with 0 or an errno, which is SECTORS_MISSING if the leg is inactive or has no checksum area.
   */
  start(leg: Leg, op: ReqOp, range: SectorRange, done: (errno: number) => void): void {
    assert(this.leg === null, 'a checksum transfer is already in flight');
    const { firstSector: sector, sectors } = range;
    const area = getChecksumArea(this.mirror, leg);
    if (area === null || !leg.isActive) {
      this.mirror.loop.defer({ complete: () => done(ERRNO.SECTORS_MISSING) });
      return;
    }
    assert(sector + sectors <= area.sectors, 'checksum transfer beyond the checksum area');
    assert(area.firstSector >= this.mirror.sectors, 'the checksum area overlaps the data');
    assert(
      op !== REQ_OP.WRITE || sectorsToBytes(sectors) <= this.bytes.length,
      'a checksum write has no data',
    );
    const { request } = this;
    request.op = op;
    if (op === REQ_OP.WRITE_ZEROES) request.memory.setNone();
    else request.memory.setBytes(this.reserve(sectorsToBytes(sectors)), 0);
    request.clearRegions();
    const move = leg.metadata.checksumMove ?? NO_MOVE;
    const unmoved = Math.max(0, Math.min(sectors, move.sectors - sector));
    if (unmoved > 0) request.addRegion(leg.attachedDevice, move.firstSector + sector, unmoved);
    if (unmoved < sectors)
      request.addRegion(
        leg.attachedDevice,
        area.firstSector + sector + unmoved,
        sectors - unmoved,
        unmoved,
      );
    this.leg = leg;
    this.range = range;
    this.done = done;
    leg.beginIo();
    this.mirror.ioClient.submit(request);
  }

  /** The buffer as checksums. Like the hash function, this requires a little-endian host. */
  get words(): Int32Array {
    return new Int32Array(this.bytes.buffer, this.bytes.byteOffset, this.bytes.length / 4);
  }

  /**
   * Returns the hole or the data at the start of `range`, in whole units and without I/O. A leg
   * that cannot report holes counts as all data, and so does a leg with an unhandled flush error,
   * whose holes may be lost writes, and a leg whose checksums are being moved.
   */
  findExtent(leg: Leg, range: SectorRange): { readonly isHole: boolean; readonly sectors: number } {
    const area = leg.metadata.checksumMove === null ? getChecksumArea(this.mirror, leg) : null;
    const { device, health } = leg;
    if (area === null || device?.getAllocation === undefined || health.pendingFlushErrors > 0)
      return { isHole: false, sectors: range.sectors };
    const extent = new Extent();
    device.getAllocation(area.firstSector + range.firstSector, range.sectors, extent);
    const units = extent.sectors / SECTORS_PER_UNIT;
    const isHole = (extent.flags & EXTENT_FLAG.ZERO) !== 0 && units >= 1;
    return { isHole, sectors: (isHole ? Math.floor(units) : Math.ceil(units)) * SECTORS_PER_UNIT };
  }

  isHole(leg: Leg, range: SectorRange): boolean {
    const { isHole, sectors } = this.findExtent(leg, range);
    return isHole && sectors === range.sectors;
  }

  /**
   * Returns a buffer of at least `bytes` bytes. The current buffer and its content are kept if the
   * buffer is large enough.
   */
  reserve(bytes: number): Uint8Array {
    if (this.bytes.length < bytes) this.bytes = this.mirror.allocate(bytes);
    return this.bytes;
  }

  /**
   * Calls the transfer's `done` with 0 or an errno. If the request timed out, `bytes` is dropped
   * first, because the device may still access that buffer.
   */
  dmIoDone(request: DmIoRequest): void {
    const { leg } = this;
    assert(leg !== null, 'a checksum transfer has no leg');
    this.leg = null;
    leg.finishIo();
    // The device may still access the buffer of a request that timed out, so the buffer must not be
    // reused.
    if (request.hasAbandonedIo) this.bytes = NO_BYTES;
    request.hasAbandonedIo = false;
    const errno = getRegionErrnos(request).find((result) => result !== ERRNO.OK) ?? ERRNO.OK;
    if (request.op === REQ_OP.READ && isMediaErrno(errno) && this.reportsReadErrors)
      this.mirror.checksums?.onUnreadable(leg, this.range, errno);
    this.done(errno);
  }
}
