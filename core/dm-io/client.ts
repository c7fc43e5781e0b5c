/*
 * The dm-io client, which turns a request into bios and collects their results.
 *
 * A request (request.ts) applies one operation and one buffer to up to 64 regions. A region is a
 * range of sectors on one device. The client splits each region into bios that fit the device's
 * queue limits, and records one error bit per region. When the last bio has completed, the client
 * notifies the request's owner. "Rule N" refers to the numbered list in README.md in this
 * directory.
 *
 * A request with PREFLUSH runs in two phases: the preflush phase sends a FLUSH to the device of
 * every region, and the data phase starts once all those flushes have completed. A FLUSH request
 * has only the first phase, and any other request has only the second.
 *
 * A submitted bio cannot be canceled. If a device is hung or slow, the caller can abandon the bios
 * instead: their regions fail, so that the requests can complete, while the device keeps the bios.
 * Because the device may still access the memory of an abandoned bio, that memory stays pinned
 * (`BufferRef`) until the bio really completes.
 *
 * Completion context means code that is called from `Loop.run`, the queue that delivers all
 * completions.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../base/units.ts';
import { Bio, type BioVec } from '../block/bio.ts';
import { BufferRef } from '../block/buffer-ref.ts';
import type { Loop } from '../block/loop.ts';
import { hasData, isWriteOp, REQ_FLAG, REQ_OP } from '../block/op.ts';
import type { BlockDevice } from '../block/device.ts';
import type { IoRegion } from './region.ts';
import type { DmIoRequest } from './request.ts';

/**
 * Hooks that let a RAID 1 mirror measure the latency of a client's bios and inspect their results.
 */
export interface BioObserver {
  nowMs(): number;
  /** Called just before a bio is submitted. Returns the current time in milliseconds. */
  onSubmit(): number;
  /**
   * Called once for each bio that was not abandoned, in completion context, before the result is
   * recorded in the request.
   */
  onBioCompleted(device: BlockDevice, bio: Bio & InFlightBio, latencyMs: number): void;
  /** Called instead of `onBioCompleted` when an abandoned bio finally completes. */
  onAbandonedBioCompleted(device: BlockDevice, bio: Bio, latencyMs: number): void;
  /**
   * Called when a device completes a bio successfully. The observer may override the result by
   * setting `bio.error`. Returns false to postpone the completion, in which case the observer must
   * call `bio.complete` again later, in completion context.
   */
  mayComplete(device: BlockDevice, bio: Bio): boolean;
}

/** Makes ranges of all devices read as zeros, without any I/O. Each method counts from the start of the range. */
export interface ReadMask {
  /** Returns the number of sectors that read as zeros. */
  countMasked(sector: number, sectors: number): number;
  /** Returns the number of sectors that have to be read from the device. */
  countStored(sector: number, sectors: number): number;
}

/** The fields of an in-flight bio that timeout detection needs. */
export interface InFlightBio {
  readonly request: DmIoRequest | null;
  /** The index of the bio's region in `request.regions`. */
  readonly tag: number;
  readonly submittedMs: number;
}

/**
 * Submits dm-io requests to block devices, like the kernel's `struct dm_io_client`. Targets reach
 * their underlying devices only through a client.
 *
 * Each client has a private pool of bios. If the pool runs out, the partly dispatched request waits
 * at the head of a FIFO queue and continues as bios return, so a single bio is enough for every
 * request to complete (rule 17). Each layer of a device stack needs a separate client, because an
 * upper layer could otherwise hold all the bios that a lower layer needs to make progress.
 */
export class DmIoClient {
  /**
   * The loop that completes requests with no bio in flight, such as empty or abandoned requests.
   */
  readonly loop: Loop;
  /** Null if the client's bios are not monitored. */
  observer: BioObserver | null = null;
  /**
   * If nonzero, every nonempty region of a write, discard or write-zeroes request fails with this
   * errno and is not submitted. Reads and flushes are still submitted. A mirror sets this to stop
   * writing after another host has taken over its devices.
   */
  writeErrno = 0;
  /**
   * Flags that are added to every FLUSH and to every write with FUA. A mirror sets CLEAR_ERROR
   * here, to tell the devices that the mirror can recover from a failed flush.
   */
  syncFlags: number = REQ_FLAG.NONE;
  /** Applies to each READ without `ignoresReadMask`, at the time when its bios are submitted. */
  readMask: ReadMask | null = null;
  private readonly bios: Pool<DmIoBio>;
  /** Every bio of the pool, whether free or in flight. Abandoned bios are removed. */
  private readonly allBios: DmIoBio[] = [];
  /** The abandoned bios that have not completed yet, with their devices. */
  private readonly abandonedBios = new Map<DmIoBio, BlockDevice>();
  private readonly waiting = new Ring<DmIoRequest>(16);
  private resuming = false;

  /**
   * Creates a client with `reserve` preallocated bios (at least 1). The pool grows on demand to
   * `limit` bios and never shrinks. Requests wait while `limit` bios are in flight.
   */
  constructor(loop: Loop, reserve = 16, limit = 1024) {
    this.loop = loop;
    this.bios = new Pool<DmIoBio>(reserve, limit, () => {
      // eslint-disable-next-line no-restricted-syntax -- the pool's factory runs only when the pool grows
      const bio = new DmIoBio(this);
      this.allBios.push(bio);
      return bio;
    });
  }

  /**
   * The number of bios in flight, excluding abandoned bios. The client is idle if `requestsWaiting`
   * is also 0.
   */
  get biosInFlight(): number {
    return this.bios.inUse;
  }

  get requestsWaiting(): number {
    return this.waiting.length;
  }

  /**
   * Calls `visit` for each bio in flight. This scans the whole pool, so it suits periodic checks
   * but not the per-request path.
   */
  forEachInFlight(visit: (bio: InFlightBio) => void): void {
    const { allBios } = this;
    for (let i = 0; i < allBios.length; i += 1)
      if (allBios[i]!.request !== null) visit(allBios[i]!);
  }

  /** Calls `visit` for each abandoned bio that `device` has not completed yet. */
  forEachAbandoned(device: BlockDevice, visit: (bio: Bio & InFlightBio) => void): void {
    // eslint-disable-next-line no-restricted-syntax -- runs only for timeouts, probes and the stop
    for (const bio of this.abandonedBios.keys())
      if (this.abandonedBios.get(bio) === device) visit(bio);
  }

  /**
   * Abandons all I/O to an unresponsive device. Each bio in flight on `device` is treated as failed
   * with `errno`, so that its request can complete. Regions on `device` that are still waiting for
   * a bio fail as well, and the waiting requests then continue. Must not be called from a
   * completion callback.
   *
   * The device keeps the bios and may access their memory until they really complete. The owner of
   * the memory can detect this through `request.hasAbandonedIo` and `BufferRef.isPinned`. Unlike
   * after an ordinary read error, the memory of a READ is not zeroed.
   */
  abandon(device: BlockDevice, errno: number): void {
    for (let i = this.allBios.length - 1; i >= 0; i -= 1) {
      const { request, tag } = this.allBios[i]!;
      if (request !== null && request.regions[tag]!.device === device) this.abandonBio(i, errno);
    }
    // Fail the queued regions too, because they would otherwise go to the same device and wait for
    // another timeout.
    for (let i = this.waiting.length; i > 0; i -= 1) {
      const request = this.waiting.shift()!;
      failUndispatched(request, device, errno);
      this.waiting.push(request);
    }
    this.resumeWaiting();
  }

  /**
   * Abandons the in-flight bios that `matches` selects: their regions fail with `errno`, and their
   * memory is pinned. Unlike `abandon`, this neither fails nor resumes the requests that are
   * waiting for a bio.
   */
  abandonMatching(matches: (bio: InFlightBio) => boolean, errno: number): void {
    for (let i = this.allBios.length - 1; i >= 0; i -= 1) {
      const bio = this.allBios[i]!;
      if (bio.request !== null && matches(bio)) this.abandonBio(i, errno);
    }
  }

  private abandonBio(index: number, errno: number): void {
    const bio = this.allBios[index]!;
    const { request, tag } = bio;
    assert(request !== null, 'abandoned a bio that is not in flight');
    bio.markAbandoned(request.regions[tag]!.device);
    this.allBios.splice(index, 1);
    this.abandonedBios.set(bio, request.regions[tag]!.device);
    this.bios.discard();
    setRegionError(request, tag, errno);
    request.hasAbandonedIo = true;
    request.references -= 1;
    if (request.references === 0 && !this.enterDataPhase(request)) this.loop.defer(request);
  }

  /**
   * Notifies the observer that an abandoned bio has finally completed, and unpins the bio's memory.
   * Runs in completion context.
   */
  onAbandonedBioCompleted(bio: DmIoBio, device: BlockDevice): void {
    this.abandonedBios.delete(bio);
    if (this.observer !== null)
      this.observer.onAbandonedBioCompleted(device, bio, this.observer.nowMs() - bio.submittedMs);
    bio.bufferRef?.unpin();
  }

  /**
   * Clears the request's previous errors and starts the request, without validating its arguments.
   * The request must not be in flight, and a READ may have at most one region. The client calls
   * `request.owner.dmIoDone` when the request completes, but never from inside this call.
   */
  submit(request: DmIoRequest): void {
    assert(!request.inFlight, 'a dm-io request in flight was submitted again');
    assert(
      request.op !== REQ_OP.READ || request.regionCount <= 1,
      'a read must have at most one region',
    );
    request.inFlight = true;
    // If an abandoned bio still pins the request's old memory but `hasAbandonedIo` is clear, the
    // owner has given the request new memory. The new memory needs its own, unpinned `BufferRef`.
    if (!request.hasAbandonedIo && request.ownBufferRef.isPinned) {
      // eslint-disable-next-line no-restricted-syntax -- allocates only after I/O was abandoned
      request.ownBufferRef = new BufferRef(null);
    }
    request.errorBits.clear();
    for (let i = 0; i < request.regionCount; i += 1) request.regions[i]!.error = 0;
    request.isInPreflush = (request.flags & REQ_FLAG.PREFLUSH) !== 0 || request.op === REQ_OP.FLUSH;
    this.beginPhase(request);
  }

  onBioCompleted(bio: DmIoBio): void {
    const request = bio.request;
    assert(request !== null, 'a dm-io bio completed twice');
    if (this.observer !== null) {
      const region = request.regions[bio.tag]!;
      region.completedMs = this.observer.nowMs();
      this.observer.onBioCompleted(region.device, bio, region.completedMs - bio.submittedMs);
    }
    if (bio.error !== 0) failRegion(request, bio);
    if (bio.bufferRef !== null && bio.bufferRef.isPinned) request.hasAbandonedIo = true;
    bio.request = null;
    bio.vecs = bio.ownVecs;
    this.bios.put(bio);
    request.references -= 1;
    const done = request.references === 0 && !this.enterDataPhase(request);
    // Resume the waiting requests before calling the owner, so that an exception from the owner
    // cannot stall them (rule 24).
    if (this.waiting.length > 0) this.resumeWaiting();
    if (done) request.complete();
  }

  mayComplete(bio: DmIoBio): boolean {
    const { request } = bio;
    if (this.observer === null || request === null) return true;
    return this.observer.mayComplete(request.regions[bio.tag]!.device, bio);
  }

  private beginPhase(request: DmIoRequest): void {
    request.references = 1;
    request.dispatchIndex = 0;
    request.dispatchedSectors = 0;
    if (this.waiting.length > 0 || !this.dispatch(request)) this.waiting.push(request);
  }

  /**
   * Dispatches waiting requests in order while bios are available. A nested call does nothing: a
   * device may complete other bios of this client inside `submit`, and the request at the head of
   * the queue must not be dispatched twice.
   */
  private resumeWaiting(): void {
    if (this.resuming) return;
    this.resuming = true;
    while (this.waiting.length > 0 && !this.bios.isEmpty) {
      if (this.dispatch(this.waiting.peek()!)) this.waiting.shift();
    }
    this.resuming = false;
  }

  /**
   * Submits the remaining bios of the request's current phase. Returns false if the pool ran out,
   * in which case a later call continues from the same position.
   */
  private dispatch(request: DmIoRequest): boolean {
    while (request.dispatchIndex < request.regionCount) {
      const region = request.regions[request.dispatchIndex]!;
      const sent = request.isInPreflush
        ? this.dispatchFlush(request, region)
        : this.dispatchRegion(request, region);
      if (!sent) return false;
      request.dispatchIndex += 1;
      request.dispatchedSectors = 0;
    }
    this.dropDispatchReference(request);
    return true;
  }

  private dispatchFlush(request: DmIoRequest, region: IoRegion): boolean {
    if (request.errorBits.test(request.dispatchIndex)) return true;
    const bio = this.bios.get();
    if (bio === undefined) return false;
    bio.op = REQ_OP.FLUSH;
    bio.flags = (request.flags & (REQ_FLAG.SYNC | REQ_FLAG.CLEAR_ERROR)) | this.syncFlags;
    bio.sector = 0;
    bio.sectors = 0;
    bio.vecCount = 0;
    this.send(bio, request, region);
    return true;
  }

  private dispatchRegion(request: DmIoRequest, region: IoRegion): boolean {
    // Skip an empty region (rule 5). Below, also skip a region whose preflush failed (rule 18).
    if (region.count === 0) return true;
    if (this.writeErrno !== 0 && request.op !== REQ_OP.READ) {
      setRegionError(request, request.dispatchIndex, this.writeErrno);
      return true;
    }
    if (request.dispatchedSectors === 0 && request.errorBits.test(request.dispatchIndex))
      return true;
    const max = getMaxBioSectors(request, region);
    if (max === 0) {
      // The device does not support the operation, so the region fails without any I/O (rule 19).
      request.errorBits.set(request.dispatchIndex);
      region.error = ERRNO.EOPNOTSUPP;
      return true;
    }
    const transfersData = hasData(request.op);
    if (transfersData && request.dispatchedSectors === 0) {
      request.memory.rewind(sectorsToBytes(region.memorySector));
    }
    const limits = region.device.limits;
    const mask = request.op === REQ_OP.READ && !request.ignoresReadMask ? this.readMask : null;
    while (request.dispatchedSectors < region.count) {
      const bio = this.bios.get();
      if (bio === undefined) return false;
      const left = region.count - request.dispatchedSectors;
      bio.op = request.op;
      bio.flags = request.flags & ~REQ_FLAG.PREFLUSH;
      if (isWriteOp(bio.op) && (bio.flags & REQ_FLAG.FUA) !== 0) bio.flags |= this.syncFlags;
      bio.sector = region.sector + request.dispatchedSectors;
      bio.sectors = left < max ? left : max;
      bio.vecCount = 0;
      const maskedSectors = mask === null ? 0 : mask.countMasked(bio.sector, bio.sectors);
      if (mask !== null) bio.sectors = maskedSectors || mask.countStored(bio.sector, bio.sectors);
      if (transfersData) {
        const blockSectors = limits.logicalBlockSize / SECTOR_SIZE;
        bio.sectors = request.memory.fill(bio, bio.sectors, limits.maxSegments, blockSectors);
      }
      request.dispatchedSectors += bio.sectors;
      if (maskedSectors === 0) this.send(bio, request, region);
      else this.fillWithZeros(bio);
    }
    return true;
  }

  private fillWithZeros(bio: DmIoBio): void {
    zeroVecs(bio.vecs, bio.vecCount, sectorsToBytes(bio.sectors));
    bio.vecs = bio.ownVecs;
    this.bios.put(bio);
  }

  private send(bio: DmIoBio, request: DmIoRequest, region: IoRegion): void {
    bio.request = request;
    bio.tag = request.dispatchIndex;
    bio.bufferRef = request.bufferRef ?? request.ownBufferRef;
    bio.error = 0;
    request.references += 1;
    if (this.observer !== null) bio.submittedMs = this.observer.onSubmit();
    region.device.submit(bio);
  }

  /**
   * Drops the extra count in `request.references` that keeps a request from completing while its
   * bios are still being submitted. If no bio is in flight, a finished preflush moves on to the
   * data phase. A finished request is completed through the loop, because a request must never
   * complete inside `submit` (rule 7).
   */
  private dropDispatchReference(request: DmIoRequest): void {
    request.references -= 1;
    if (request.references > 0 || this.enterDataPhase(request)) return;
    this.loop.defer(request);
  }

  private enterDataPhase(request: DmIoRequest): boolean {
    if (!request.isInPreflush || request.op === REQ_OP.FLUSH) return false;
    request.isInPreflush = false;
    this.beginPhase(request);
    return true;
  }
}

/** A pooled bio that reports its completion to a `DmIoClient`. */
class DmIoBio extends Bio implements InFlightBio {
  request: DmIoRequest | null = null;
  /** The device that held the bio when the bio was abandoned, or null if it was not abandoned. */
  private abandonedOn: BlockDevice | null = null;
  /** The submission time. Valid only if the client has an observer. */
  submittedMs = 0;
  private readonly client: DmIoClient;

  constructor(client: DmIoClient) {
    super();
    this.client = client;
  }

  override complete(): void {
    if (this.error === 0 && !this.client.mayComplete(this)) return;
    this.releaseCounter();
    if (this.abandonedOn === null) this.client.onBioCompleted(this);
    else this.client.onAbandonedBioCompleted(this, this.abandonedOn);
  }

  /**
   * Detaches the bio from its request and pins the memory. If the bio shares the request's vector
   * array, the bio takes a private copy, because the request's owner will reuse that array.
   */
  markAbandoned(device: BlockDevice): void {
    this.abandonedOn = device;
    this.request = null;
    this.bufferRef?.pin();
    this.copyVecs(this.vecs, this.vecCount);
  }
}

/**
 * Sets error bit `index`, and stores `errno` in the region unless the region already has an errno
 * other than ENOSPC. The other regions are not affected (rule 6).
 */
function setRegionError(request: DmIoRequest, index: number, errno: number): void {
  const region = request.regions[index]!;
  request.errorBits.set(index);
  // Keep the first errno, unless that is ENOSPC. ENOSPC affects only this write, so it must not
  // hide a later error that may mean that the device is failing.
  if (region.error === 0 || region.error === ERRNO.ENOSPC) region.error = errno;
}

function failUndispatched(request: DmIoRequest, device: BlockDevice, errno: number): void {
  for (let i = request.dispatchIndex; i < request.regionCount; i += 1) {
    const region = request.regions[i]!;
    const isEmpty = region.count === 0 && request.op !== REQ_OP.FLUSH;
    if (region.device !== device || isEmpty) continue;
    setRegionError(request, i, errno);
    if (i === request.dispatchIndex) request.dispatchedSectors = region.count;
  }
}

/**
 * Records the error of a failed bio in the bio's region. For a READ, also zeroes the bio's memory,
 * so that the previous contents of the buffer cannot leak.
 */
function failRegion(request: DmIoRequest, bio: Bio): void {
  setRegionError(request, bio.tag, bio.error);
  // Rule 11 requires that the range of a failed read is zeroed.
  if (bio.op === REQ_OP.READ) zeroVecs(bio.vecs, bio.vecCount, sectorsToBytes(bio.sectors));
}

/**
 * Returns the largest bio, in sectors, that the region's device accepts for the request's
 * operation. Returns 0 if the device does not support the operation. A FLUSH has no size and is
 * always supported, so it returns 1.
 */
function getMaxBioSectors(request: DmIoRequest, region: IoRegion): number {
  const limits = region.device.limits;
  switch (request.op) {
    case REQ_OP.READ:
    case REQ_OP.WRITE:
      return limits.maxSectors;
    case REQ_OP.DISCARD:
      return roundDownToBlocks(limits.maxDiscardSectors, limits.logicalBlockSize);
    case REQ_OP.WRITE_ZEROES:
      return roundDownToBlocks(limits.maxWriteZeroesSectors, limits.logicalBlockSize);
    case REQ_OP.FLUSH:
      return 1;
  }
}

/**
 * Rounds `sectors` down to whole logical blocks, because bios may be split only at block boundaries
 * (rule 20).
 */
function roundDownToBlocks(sectors: number, logicalBlockSize: number): number {
  return sectors - (sectors % (logicalBlockSize / SECTOR_SIZE));
}

function zeroVecs(vecs: readonly BioVec[], count: number, bytes: number): void {
  let rest = bytes;
  for (let i = 0; i < count && rest > 0; i += 1) {
    const vec = vecs[i]!;
    const length = rest < vec.length ? rest : vec.length;
    vec.page.fill(0, vec.offset, vec.offset + length);
    rest -= length;
  }
}
