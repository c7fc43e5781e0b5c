import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Ring } from '../base/ring.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../base/units.ts';
import { Bio, type BioVec } from '../block/bio.ts';
import { BufferRef } from '../block/buffer-ref.ts';
import type { Loop } from '../block/loop.ts';
import { hasData, isWriteOp, REQ_FLAG, REQ_OP, type ReqOp } from '../block/op.ts';
import type { BlockDevice } from '../block/device.ts';
import type { IoRegion } from './region.ts';
import type { DmIoRequest } from './request.ts';

/** Who counts what devices are asked, and how long they take. */
export interface BioObserver {
  nowMs(): number;
  /** A bio is being sent; the time. */
  onSubmit(op: ReqOp): number;
  /** Called once a bio, in completion context, before its request hears of it. */
  onBioCompleted(device: BlockDevice, bio: Bio & InFlightBio, latencyMs: number): void;
  /** The same for a bio that was given up on: it has ended after all. */
  onAbandonedBioCompleted(device: BlockDevice, bio: Bio, latencyMs: number): void;
  /**
   * A bio has ended well; the watch may think otherwise, and give it an error. False: it has not ended
   * yet; the watch calls `bio.complete` again, from the loop.
   */
  mayComplete(device: BlockDevice, bio: Bio): boolean;
}

/** A bio under way, for who watches how long it takes. */
export interface InFlightBio {
  readonly request: DmIoRequest | null;
  readonly tag: number;
  readonly submittedMs: number;
}

/**
 * A dm-io client (struct dm_io_client): the only way by which a target reaches a device. It turns a
 * request into bios, region by region, and gathers their ends into the error bits. The numbered
 * rules are those of README.md beside this file.
 *
 * Bios come from the client's own pool. When it is empty the request waits, half dispatched, at the
 * head of a queue in order of arrival, and goes on as bios come back: one bio is enough for
 * everything to end (rule 17). Two clients never wait for each other's bios, so a device that stands
 * on others has a client of its own.
 */
export class DmIoClient {
  /** Where requests end that have nothing to send. */
  readonly loop: Loop;
  /** Null: nobody counts. */
  observer: BioObserver | null = null;
  /** Not 0: nothing is written any more, and every region of a write fails with this errno. */
  writeErrno = 0;
  /** Flags that are added to every FLUSH and to every write with FUA. */
  syncFlags: number = REQ_FLAG.NONE;
  private readonly bios: Pool<DmIoBio>;
  /** All that exist, but for those that were given up on. */
  private readonly allBios: DmIoBio[] = [];
  private readonly waiting = new Ring<DmIoRequest>(16);
  private resuming = false;

  /**
   * `reserve`: bios that exist from the start, 1 or more; `limit`: the most that ever exist (more
   * are made on demand and kept). Requests beyond that wait.
   */
  constructor(loop: Loop, reserve = 16, limit = 1024) {
    this.loop = loop;
    this.bios = new Pool<DmIoBio>(reserve, limit, () => {
      // eslint-disable-next-line no-restricted-syntax -- once for each bio that is made, as with any pool
      const bio = new DmIoBio(this);
      this.allBios.push(bio);
      return bio;
    });
  }

  /** Bios under way. 0 and no request waiting: the client is idle. */
  get biosInFlight(): number {
    return this.bios.inUse;
  }

  get requestsWaiting(): number {
    return this.waiting.length;
  }

  /** Those under way; for a look now and then, as it goes through all that ever were at once. */
  forEachInFlight(visit: (bio: InFlightBio) => void): void {
    const { allBios } = this;
    for (let i = 0; i < allBios.length; i += 1)
      if (allBios[i]!.request !== null) visit(allBios[i]!);
  }

  /**
   * A device does not answer: every bio that is under way there counts as failed with `errno`, and its
   * request goes on. The bio, and what it was given of memory, stay the device's until they end all the
   * same: `request.isLate` and the loan say so to those who own it. Regions there that are not sent yet
   * fail too, and leave the memory of a READ as it was. Not from inside a completion.
   */
  abandon(device: BlockDevice, errno: number): void {
    for (let i = this.allBios.length - 1; i >= 0; i -= 1) {
      const { request, tag } = this.allBios[i]!;
      if (request !== null && request.regions[tag]!.device === device) this.abandonBio(i, errno);
    }
    // Those that wait for a bio would ask it again, and wait as long once more.
    for (let i = this.waiting.length; i > 0; i -= 1) {
      const request = this.waiting.shift()!;
      failUndispatched(request, device, errno);
      this.waiting.push(request);
    }
    this.resumeWaiting();
  }

  /** The same for some that are under way. */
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
    this.bios.discard();
    setRegionError(request, tag, errno);
    request.hasAbandonedIo = true;
    request.references -= 1;
    if (request.references === 0 && !this.enterDataPhase(request)) this.loop.defer(request);
  }

  /** A bio that was given up on has ended; called in completion context. */
  onAbandonedBioCompleted(bio: DmIoBio, device: BlockDevice): void {
    if (this.observer !== null)
      this.observer.onAbandonedBioCompleted(device, bio, this.observer.nowMs() - bio.submittedMs);
    bio.bufferRef?.unpin();
  }

  /** Starts the request. It ends by `request.owner.dmIoDone`, never from inside this call. */
  submit(request: DmIoRequest): void {
    assert(!request.inFlight, 'a dm-io request in flight was submitted again');
    assert(
      request.op !== REQ_OP.READ || request.regionCount <= 1,
      'a read must have at most one region',
    );
    request.inFlight = true;
    // The owner has given it other memory since: those who are late have nothing to do with that.
    // eslint-disable-next-line no-restricted-syntax -- once for each request whose device did not answer
    if (!request.hasAbandonedIo && request.ownBufferRef.isPinned)
      request.ownBufferRef = new BufferRef(null);
    request.errorBits.clear();
    for (let i = 0; i < request.regionCount; i += 1) request.regions[i]!.error = 0;
    request.isInPreflush = (request.flags & REQ_FLAG.PREFLUSH) !== 0 || request.op === REQ_OP.FLUSH;
    this.beginPhase(request);
  }

  /** A bio of ours has ended; called in completion context. */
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
    // First the others, then the owner: what it throws keeps nobody waiting (rule 24).
    if (this.waiting.length > 0) this.resumeWaiting();
    if (done) request.complete();
  }

  /** A bio has ended well. False: who watches wants it to end later. */
  mayComplete(bio: DmIoBio): boolean {
    const { request } = bio;
    if (this.observer === null || request === null) return true;
    return this.observer.mayComplete(request.regions[bio.tag]!.device, bio);
  }

  /** Behind those that wait already: nobody overtakes. */
  private beginPhase(request: DmIoRequest): void {
    request.references = 1;
    request.dispatchIndex = 0;
    request.dispatchedSectors = 0;
    if (this.waiting.length > 0 || !this.dispatch(request)) this.waiting.push(request);
  }

  /**
   * Gives the bios that have come back to the requests that wait. Not from inside itself: a device
   * may end other bios of ours while it takes one, and no request is dispatched from two places.
   */
  private resumeWaiting(): void {
    if (this.resuming) return;
    this.resuming = true;
    while (this.waiting.length > 0 && !this.bios.isEmpty) {
      if (this.dispatch(this.waiting.peek()!)) this.waiting.shift();
    }
    this.resuming = false;
  }

  /** Sends what is left of the request's phase. False: the pool ran out, call again. */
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
    // Rule 5: an empty region is skipped. Rule 18: a region whose flush has failed gets no data.
    if (region.count === 0) return true;
    if (this.writeErrno !== 0 && request.op !== REQ_OP.READ) {
      setRegionError(request, request.dispatchIndex, this.writeErrno);
      return true;
    }
    if (request.dispatchedSectors === 0 && request.errorBits.test(request.dispatchIndex))
      return true;
    const max = getMaxBioSectors(request, region);
    if (max === 0) {
      // Rule 19: not supported is a set bit without any I/O.
      request.errorBits.set(request.dispatchIndex);
      region.error = ERRNO.EOPNOTSUPP;
      return true;
    }
    const transfersData = hasData(request.op);
    if (transfersData && request.dispatchedSectors === 0) {
      request.memory.rewind(sectorsToBytes(region.memorySector));
    }
    const limits = region.device.limits;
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
      if (transfersData) {
        const blockSectors = limits.logicalBlockSize / SECTOR_SIZE;
        bio.sectors = request.memory.fill(bio, bio.sectors, limits.maxSegments, blockSectors);
      }
      request.dispatchedSectors += bio.sectors;
      this.send(bio, request, region);
    }
    return true;
  }

  private send(bio: DmIoBio, request: DmIoRequest, region: IoRegion): void {
    bio.request = request;
    bio.tag = request.dispatchIndex;
    bio.bufferRef = request.bufferRef ?? request.ownBufferRef;
    bio.error = 0;
    request.references += 1;
    if (this.observer !== null) bio.submittedMs = this.observer.onSubmit(bio.op);
    region.device.submit(bio);
  }

  /** The submitter's own reference: nothing may end inside submit, so the loop says it (rule 7). */
  private dropDispatchReference(request: DmIoRequest): void {
    request.references -= 1;
    if (request.references > 0 || this.enterDataPhase(request)) return;
    this.loop.defer(request);
  }

  /** After the flushes of a PREFLUSH request its data goes out. False: the request is done. */
  private enterDataPhase(request: DmIoRequest): boolean {
    if (!request.isInPreflush || request.op === REQ_OP.FLUSH) return false;
    request.isInPreflush = false;
    this.beginPhase(request);
    return true;
  }
}

class DmIoBio extends Bio implements InFlightBio {
  request: DmIoRequest | null = null;
  /** It was given up on while this device had it. */
  private abandonedOn: BlockDevice | null = null;
  /** Set while somebody watches. */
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

  /** Its request goes on without it. The table of pieces is the request's: it gets one of its own. */
  markAbandoned(device: BlockDevice): void {
    this.abandonedOn = device;
    this.request = null;
    this.bufferRef?.pin();
    if (this.vecs === this.ownVecs) return;
    for (let i = 0; i < this.vecCount; i += 1) {
      const shared = this.vecs[i]!;
      const own = this.ownVec(i);
      own.page = shared.page;
      own.offset = shared.offset;
      own.length = shared.length;
    }
    this.vecs = this.ownVecs;
  }
}

/** Rule 6: the bit is set by any part that fails, and stays set; the others go on. */
function setRegionError(request: DmIoRequest, index: number, errno: number): void {
  const region = request.regions[index]!;
  request.errorBits.set(index);
  // Lack of room hides no other error: those may be about more than this region.
  if (region.error === 0 || region.error === ERRNO.ENOSPC) region.error = errno;
}

/** What is still to be sent of a request to a device that was given up on. */
function failUndispatched(request: DmIoRequest, device: BlockDevice, errno: number): void {
  for (let i = request.dispatchIndex; i < request.regionCount; i += 1) {
    const region = request.regions[i]!;
    const isEmpty = region.count === 0 && request.op !== REQ_OP.FLUSH;
    if (region.device !== device || isEmpty) continue;
    setRegionError(request, i, errno);
    if (i === request.dispatchIndex) request.dispatchedSectors = region.count;
  }
}

function failRegion(request: DmIoRequest, bio: Bio): void {
  setRegionError(request, bio.tag, bio.error);
  // Rule 11: the part of a failed read is zeros, never what the memory held before.
  if (bio.op === REQ_OP.READ) zeroVecs(bio.vecs, bio.vecCount, sectorsToBytes(bio.sectors));
}

/** The longest bio of the request's kind that the region's device takes; 0: none at all. */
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

/** Rule 20: a cut between two bios lies between two logical blocks. */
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
