/*
 * Regions of a dm-io request. A region is a range of 512-byte sectors on one device, like the
 * kernel's `struct dm_io_region`. It is unrelated to the bitmap regions of a mirror.
 */

import { MAX_REGIONS } from '../base/error-bits.ts';
import type { BlockDevice } from '../block/device.ts';

export { MAX_REGIONS };

/**
 * A region as callers of the public API pass it, with the same fields as `IoRegion`. Any plain
 * object works, because dm-io copies the fields during the call.
 */
export interface IoRegionSpec {
  readonly device: BlockDevice;
  readonly sector: number;
  readonly count: number;
  readonly memorySector?: number;
}

/**
 * A region stored in a request: `count` sectors of `device` starting at `sector`, and the result of
 * the I/O.
 */
export class IoRegion implements IoRegionSpec {
  device: BlockDevice;
  /** The first sector, from 0 to 2^44 - 1. */
  sector: number;
  /**
   * The length in sectors. An empty region transfers no data, but a FLUSH or PREFLUSH still flushes
   * the region's device.
   */
  count: number;
  /**
   * The offset of this region's data in the request's buffer, in sectors. The default of 0 writes
   * the same data to every region. Distinct offsets give each region a separate part of the buffer.
   */
  memorySector: number;
  /**
   * The errno of the region's first failed bio, or 0 if none failed. If that errno is ENOSPC, the
   * errno of a later failed bio replaces it. The kernel's dm-io has no such field and reports only
   * an error bit.
   */
  error = 0;
  /**
   * The completion time of the region's most recent bio, in milliseconds. Set only if the dm-io
   * client has a `BioObserver`, which measures latency and supplies the clock.
   */
  completedMs = 0;

  constructor(device: BlockDevice, sector: number, count: number, memorySector = 0) {
    this.device = device;
    this.sector = sector;
    this.count = count;
    this.memorySector = memorySector;
  }
}

/**
 * Allocates a region. This wrapper exists because the linter forbids `new` on the hot path in
 * request.ts, which calls this only when a request's region array grows.
 */
export function makeRegion(device: BlockDevice, sector: number, count: number): IoRegion {
  return new IoRegion(device, sector, count);
}

/**
 * Returns copies of `regions` that use consecutive parts of one buffer. The first part starts
 * `firstSector` sectors into the buffer. For example, regions of 8 and 16 sectors get
 * `memorySector` values of 0 and 8.
 */
export function inParts(regions: readonly IoRegionSpec[], firstSector = 0): IoRegion[] {
  let memorySector = firstSector;
  const parts: IoRegion[] = [];
  for (const { device, sector, count } of regions) {
    parts.push(new IoRegion(device, sector, count, memorySector));
    memorySector += count;
  }
  return parts;
}
