// The eight functions of the kernel's Documentation/device-mapper/dm-io.txt: `dm_io_get`,
// `dm_io_put`, and a synchronous and an asynchronous I/O function for each of three memory types.
// All callers in a thread share the "reserve", a pool of request objects whose size is counted in
// pages, like the single mempool that the kernel's dm-io had.
//
// The six I/O functions have these parameters in common. Rule numbers refer to README.md.
//
// - `regions` lists 0 to 64 ranges of the form {device, sector, count, memorySector = 0}. The unit
//   is 512-byte sectors, up to 2^44 - 1, and each range must cover whole logical blocks of its
//   device. The list is copied during the call. A READ allows at most one region (rule 1), and a
//   region with a count of 0 is skipped (rule 5).
// - `rw` is READ or WRITE.
// - The memory belongs to dm-io until the request completes (rule 28). Each region uses the memory
//   from the beginning (rule 2), or from an offset of `memorySector` sectors (rule 22). The memory
//   must be large enough for every region.
// - `fn` is the completion callback of an asynchronous call. The loop calls it exactly once, with
//   one error bit per region and the caller's `context` (rules 6 and 7).
//
// A synchronous function returns {ret, errorBits, errnos}. An asynchronous function returns 0 if
// the request was accepted. For a READ with several regions it returns -EIO, and still calls `fn`,
// with bit 0 set.
//
// All six throw DmIoArgumentError for an invalid argument, before any I/O (rule 23). The
// synchronous functions throw DmIoWaitError if waiting would deadlock (rule 26). I/O errors are
// never thrown.

import type { BioVec } from '../block/bio.ts';
import type { Loop } from '../block/loop.ts';
import type { DmIoReturn } from './io.ts';
import type { PageList } from './memory.ts';
import type { IoRegionSpec } from './region.ts';
import { DmIoServices, type DmIoRoutine, type Rw } from './services.ts';
import type { DmIoSyncResult } from './wait.ts';

const shared = new DmIoServices();

/**
 * Adds `pages` to the shared reserve, without blocking. The I/O functions throw DmIoArgumentError
 * while the reserve is empty, so call this first. Each page allows four more requests to be in
 * flight. One page is enough to guarantee progress, because further requests are queued. Any number
 * of users may call this function, any number of times.
 *
 * `loop` is the queue of completion callbacks on which requests complete. The default is the loop
 * of the first device that is used.
 *
 * @throws DmIoArgumentError if `pages` is not a positive integer, if the reserve would exceed 16384
 *   pages, or if other users have chosen a different loop.
 */
export function dmIoGet(pages: number, loop?: Loop): void {
  shared.get(pages, loop);
}

/**
 * Removes `pages` from the shared reserve, without blocking. Requests that were already accepted
 * still complete. Once no pages are reserved, the I/O functions reject new calls, and the pooled
 * objects are freed when the last request completes.
 *
 * @throws DmIoArgumentError if `pages` is not a positive integer or exceeds the reserve. The
 *   reserve is then unchanged.
 */
export function dmIoPut(pages: number): void {
  shared.put(pages);
}

/**
 * Reads or writes a page list and blocks until the I/O completes. The data starts `offset` bytes (a
 * multiple of 512) into the first page.
 */
export function dmIoSync(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  pageList: PageList,
  offset: number,
): DmIoSyncResult {
  return shared.sync(regions, rw, pageList, offset);
}

/**
 * Starts reading or writing a page list, and calls `fn` on completion. The data starts `offset`
 * bytes (a multiple of 512) into the first page.
 */
export function dmIoAsync<C>(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  pageList: PageList,
  offset: number,
  fn: DmIoRoutine<C>,
  context: C,
): DmIoReturn {
  return shared.async(regions, rw, pageList, offset, fn, context);
}

/**
 * Reads or writes an array of bio vectors and blocks until the I/O completes. Each vector's length
 * must be a positive multiple of 512.
 */
export function dmIoSyncBvec(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  vecs: readonly BioVec[],
): DmIoSyncResult {
  return shared.syncBvec(regions, rw, vecs);
}

/**
 * Starts reading or writing an array of bio vectors, and calls `fn` on completion. Each vector's
 * length must be a positive multiple of 512.
 */
export function dmIoAsyncBvec<C>(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  vecs: readonly BioVec[],
  fn: DmIoRoutine<C>,
  context: C,
): DmIoReturn {
  return shared.asyncBvec(regions, rw, vecs, fn, context);
}

/** Reads or writes one contiguous buffer and blocks until the I/O completes. */
export function dmIoSyncVm(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  data: Uint8Array,
): DmIoSyncResult {
  return shared.syncVm(regions, rw, data);
}

/** Starts reading or writing one contiguous buffer, and calls `fn` on completion. */
export function dmIoAsyncVm<C>(
  regions: readonly IoRegionSpec[],
  rw: Rw,
  data: Uint8Array,
  fn: DmIoRoutine<C>,
  context: C,
): DmIoReturn {
  return shared.asyncVm(regions, rw, data, fn, context);
}

/**
 * Returns the capacity of the shared reserve and the numbers of in-flight and queued requests, for
 * monitoring and leak tests. All three values count requests.
 */
export function dmIoReserve(): {
  readonly reserve: number;
  readonly inFlight: number;
  readonly waiting: number;
} {
  return {
    reserve: shared.reserve,
    inFlight: shared.inFlightCount,
    waiting: shared.waitingCount,
  };
}
