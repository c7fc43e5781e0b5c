import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';
import { locateChecksums, type SectorRange } from '../format/layout.ts';
import type { Mirror } from '../state.ts';

const NO_BYTES = new Uint8Array(0);

/** Where the leg has its sums; null: it has no room for them, or is not there. */
export function getChecksumArea(
  mirror: Mirror,
  { device, deviceSectors }: Leg,
): SectorRange | null {
  const { sectors: dataSectors, regionSectors } = mirror;
  return device === null ? null : locateChecksums(deviceSectors, { dataSectors, regionSectors });
}

/** Moves sums between one leg and memory of its own, one piece at a time. */
export class ChecksumIo implements DmIoOwner {
  bytes: Uint8Array = NO_BYTES;
  private readonly mirror: Mirror;
  private readonly request = new DmIoRequest();
  private leg: Leg | null = null;
  private done: (errno: number) => void = () => undefined;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
    this.request.owner = this;
    this.request.flags = REQ_FLAG.META;
  }

  /** `sector`, of `sectors`: counted from where the leg's sums begin. `done` gets 0 or an errno, from the loop. */
  start(
    leg: Leg,
    op: ReqOp,
    { firstSector: sector, sectors }: SectorRange,
    done: (errno: number) => void,
  ): void {
    assert(this.leg === null, 'a checksum transfer is already in flight');
    const area = getChecksumArea(this.mirror, leg);
    if (area === null || leg.device === null || !leg.isActive) {
      this.mirror.loop.defer({ complete: () => done(ERRNO.ENXIO) });
      return;
    }
    assert(sector + sectors <= area.sectors, 'checksum transfer beyond the checksum area');
    const { request } = this;
    request.op = op;
    if (op === REQ_OP.WRITE_ZEROES) request.memory.setNone();
    else request.memory.setBytes(this.reserve(sectorsToBytes(sectors)), 0);
    request.clearRegions();
    request.addRegion(leg.device, area.firstSector + sector, sectors);
    this.leg = leg;
    this.done = done;
    leg.beginIo();
    this.mirror.ioClient.submit(request);
  }

  /** Memory for so much: it has what it had, if it was long enough. */
  reserve(bytes: number): Uint8Array {
    if (this.bytes.length < bytes) this.bytes = this.mirror.allocate(bytes);
    return this.bytes;
  }

  dmIoDone(request: DmIoRequest): void {
    const { leg } = this;
    assert(leg !== null, 'a checksum transfer has no leg');
    this.leg = null;
    leg.finishIo();
    // Memory that a device may still use which was given up on is left to it.
    if (request.hasAbandonedIo) this.bytes = NO_BYTES;
    request.hasAbandonedIo = false;
    this.done(request.errorBits.isEmpty ? ERRNO.OK : (request.regions[0]?.error ?? ERRNO.EIO));
  }
}
