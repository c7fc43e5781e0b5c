// Writes zeros to the legs of a mirror, to each leg in the cheapest way that it supports, or data in their place.

import { getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsFloor, sectorsToBytes } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { runParallel, type Task } from '../../block/task.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { SectorRange } from '../format/layout.ts';
import { submitRequest } from '../format/read.ts';
import type { Leg } from '../legs/leg.ts';
import type { ZeroingContext } from '../state.ts';

const BUFFER_SECTORS = sectorsFloor(2 ** 20);
const MAX_STEP_SECTORS = sectorsFloor(2 ** 30);
/**
 * The intended duration of a step with its flush, for which a client may have to wait. Without clients, a disk
 * with slow flushes gets longer steps, so that it spends most of its time on the zeros.
 */
const STEP_MS = { busy: 10, idle: 50, max: 250 };
const IDLE_STEP_FACTOR = 8;

/** Zeroes one range at a time, without FUA. */
export class ZeroWriter {
  private readonly mirror: ZeroingContext;
  private readonly minStep: number;
  private step: number;
  /** The shortest step so far, as an estimate of the fixed cost of a flush. */
  private minStepMs = Infinity;
  private zeros: Uint8Array | null = null;

  constructor(mirror: ZeroingContext) {
    this.mirror = mirror;
    this.step = this.minStep = Math.min(BUFFER_SECTORS, mirror.regionSectors);
  }

  /** The length that the next range should have at most, so that zeroing it takes little time. */
  get stepSectors(): number {
    return this.step;
  }

  /** Adapts `stepSectors` to the time in which `sectors` were zeroed and flushed. */
  adaptStep(sectors: number, elapsedMs: number, areClientsActive: boolean): void {
    this.minStepMs = Math.min(this.minStepMs, elapsedMs);
    const idleMs = Math.min(STEP_MS.max, Math.max(STEP_MS.idle, IDLE_STEP_FACTOR * this.minStepMs));
    const targetMs = areClientsActive ? STEP_MS.busy : idleMs;
    for (let ms = elapsedMs; ms > 2 * targetMs && this.step > this.minStep; ms /= 2) this.step /= 2;
    if (elapsedMs < targetMs && sectors >= this.step)
      this.step = Math.min(this.step * 2, MAX_STEP_SECTORS);
  }

  /** Zeroes the range on the legs, which must be active, and returns 0 or an errno for each. */
  *write(legs: readonly Leg[], range: SectorRange): Task<number[]> {
    return yield* runParallel(legs.map((leg) => this.writeLeg(leg, range)));
  }

  /** Writes a client's data to the legs, which must be active, and returns 0 or an errno for each. */
  *writePayload(legs: readonly Leg[], bio: Bio): Task<readonly number[]> {
    const request = new DmIoRequest();
    request.op = REQ_OP.WRITE;
    request.bufferRef = bio.bufferRef;
    request.memory.setVecs(bio.vecs, bio.vecCount);
    for (const leg of legs) {
      request.addRegion(leg.attachedDevice, bio.sector, bio.sectors);
      leg.beginIo();
    }
    const errnos = yield* submitRequest(this.mirror.ioClient, request);
    for (const leg of legs) leg.finishIo();
    return errnos;
  }

  private *writeLeg(leg: Leg, { firstSector, sectors }: SectorRange): Task<number> {
    const { reAddCount } = leg;
    const end = firstSector + sectors;
    let mustWrite = leg.attachedDevice.limits.maxWriteZeroesSectors === 0;
    for (let sector = firstSector; sector < end;) {
      if (!leg.isActive || leg.reAddCount !== reAddCount) return ERRNO.SECTORS_MISSING;
      const length = Math.min(end - sector, mustWrite ? BUFFER_SECTORS : sectors);
      const errno = yield* this.submit(leg, { firstSector: sector, sectors: length }, mustWrite);
      if (errno === ERRNO.EOPNOTSUPP && !mustWrite) mustWrite = true;
      else if (errno === ERRNO.OK) sector += length;
      else return errno;
    }
    return ERRNO.OK;
  }

  private *submit(leg: Leg, range: SectorRange, mustWrite: boolean): Task<number> {
    const request = new DmIoRequest();
    request.op = mustWrite ? REQ_OP.WRITE : REQ_OP.WRITE_ZEROES;
    if (mustWrite) request.memory.setBytes(this.getZeros(range.sectors), 0);
    else request.memory.setNone();
    if (!mustWrite && this.keepsSpace(leg, range)) request.flags = REQ_FLAG.NOUNMAP;
    request.addRegion(leg.attachedDevice, range.firstSector, range.sectors);
    leg.beginIo();
    const errno = getItem(yield* submitRequest(this.mirror.ioClient, request), 0);
    leg.finishIo();
    return errno;
  }

  /** The buffer never changes, so even a request that has timed out may keep it. */
  private getZeros(sectors: number): Uint8Array {
    if (this.zeros === null || this.zeros.length < sectorsToBytes(sectors))
      this.zeros = this.mirror.allocate(sectorsToBytes(sectors)).fill(0);
    return this.zeros;
  }

  /** A file keeps the space of the snapshot store, which is allocated in advance. */
  private keepsSpace({ attachedDevice }: Leg, { firstSector, sectors }: SectorRange): boolean {
    const { settings, originSectors } = this.mirror;
    const isFile = attachedDevice.remote === undefined && attachedDevice.limits.isDisk !== true;
    const isInStore = originSectors > 0 && firstSector + sectors > originSectors;
    return settings.preallocate === true || (isFile && isInStore);
  }
}
