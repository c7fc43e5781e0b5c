/*
 * Chooses the size and the number of the requests of a resync or a scrub.
 *
 * A fast disk or a network needs several requests in flight, and a hard disk needs them to be adjacent.
 * Each region in progress has one request in flight, so both hold only if a request covers its whole
 * region. For example, eight regions of 8 MiB with requests of 1 MiB would be eight separate streams,
 * with a seek for each request. Regions that are too large for one request are therefore processed one
 * at a time.
 */

/** The most regions that are ever in progress at once. */
export const MAX_REGIONS_IN_FLIGHT = 8;

/** The limits on the work in progress. A client request may have to queue behind that work. */
const IDLE_LIMITS = { regions: MAX_REGIONS_IN_FLIGHT, bytes: 2 ** 24 };
const BUSY_LIMITS = { regions: 4, bytes: 2 ** 22 };
/** The memory for the buffers of all regions in progress. */
const MEMORY_BYTES = 2 ** 25;
/** The size of a region on a disk of 8 TB. A hard disk transfers this much in 40 ms. */
const MAX_CHUNK_BYTES = 2 ** 23;

export interface TransferPlan {
  /** The size of a request and of its buffer. */
  readonly chunkBytes: number;
  /** The number of regions in progress at once while clients are idle, and while they are active. */
  readonly idleRegions: number;
  readonly busyRegions: number;
  /**
   * The number of regions whose buffers fit into the memory. It is at least 2, so that a client that
   * needs a region resynced does not always have to wait for the background work.
   */
  readonly maxRegions: number;
}

/** `buffers` is the number of buffers that one region needs: 1 for a copy, and one per leg for a comparison. */
export function planTransfers(regionBytes: number, buffers: number): TransferPlan {
  let chunkBytes = Math.min(regionBytes, MAX_CHUNK_BYTES);
  while (2 * buffers * chunkBytes > MEMORY_BYTES) chunkBytes /= 2;
  const fittingRegions = Math.floor(MEMORY_BYTES / (buffers * chunkBytes));
  const maxRegions = Math.min(MAX_REGIONS_IN_FLIGHT, fittingRegions);
  const countRegions = ({ regions, bytes }: typeof IDLE_LIMITS): number =>
    chunkBytes < regionBytes ? 1 : Math.min(regions, maxRegions, Math.ceil(bytes / regionBytes));
  return {
    chunkBytes,
    idleRegions: countRegions(IDLE_LIMITS),
    busyRegions: countRegions(BUSY_LIMITS),
    maxRegions,
  };
}
