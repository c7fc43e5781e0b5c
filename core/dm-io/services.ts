import { assert } from '../base/assert.ts';
import { ErrorBits } from '../base/error-bits.ts';
import { Ring } from '../base/ring.ts';
import type { BioVec } from '../block/bio.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { DmIoClient } from './client.ts';
import { DmIoArgumentError } from './errors.ts';
import { DmIoCall, EIO, rejectMultiRegionRead, setRegions, type DmIoReturn } from './io.ts';
import type { PageList } from './memory.ts';
import type { IoRegionSpec } from './region.ts';
import type { DmIoOwner } from './request.ts';
import {
  checkBytes,
  checkLoop,
  checkPageList,
  checkPages,
  checkRegions,
  checkRoutine,
  checkRw,
  checkVecs,
} from './validate.ts';
import { blockUntilCompleted, checkCanBlock, type DmIoSyncResult, type SyncWait } from './wait.ts';

/** Direction of a seed call: `REQ_OP.READ` or `REQ_OP.WRITE`, the kernel's READ 0 and WRITE 1. */
export type Rw = typeof REQ_OP.READ | typeof REQ_OP.WRITE;
export const READ = REQ_OP.READ;
export const WRITE = REQ_OP.WRITE;

/**
 * A completion routine (rules 7, 24): called exactly once, from the loop, never from inside the call.
 * Bit i of `errorBits` is set if and only if some part of region i failed. `errorBits` and `request`
 * (`request.regions[i].error`: the region's errno) are valid during the call; `errorBits.toBigInt()`
 * keeps. The routine may call any asynchronous service.
 */
export type DmIoRoutine<C> = (errorBits: ErrorBits, context: C, request: DmIoCall) => void;

/** Seed: a page of the reserve is worth four requests (rule 21). */
export const REQUESTS_PER_PAGE = 4;
/** Most pages that all users of a reserve hold together. */
export const MAX_PAGES = 16384;

/**
 * The seed's services with a reserve of their own. The functions dmIoSync ... dmIoPut are one shared
 * instance of this, as the kernel's pool is one; make another for another loop in the same thread.
 */
export class DmIoServices {
  private readonly waiting = new Ring<ServiceRequest>(16);
  private readonly freeList = new Ring<ServiceRequest>(16);
  private client: DmIoClient | null = null;
  private reservedRequests = 0;
  private startedCount = 0;

  /** Requests that may be under way at once: 4 for each page held. */
  get reserve(): number {
    return this.reservedRequests;
  }

  /** Requests handed to devices and not ended. */
  get underWay(): number {
    return this.startedCount;
  }

  /** Requests accepted that wait for one under way to end. */
  get waitingCount(): number {
    return this.waiting.length;
  }

  /** True once the last user has left and the last request has ended; a new get starts afresh. */
  get isTornDown(): boolean {
    return this.reservedRequests === 0 && this.client === null && this.freeList.length === 0;
  }

  /**
   * Adds `pages` to the reserve: 4 more requests each. `loop`: where this user's requests end; left
   * out, the first region's loop is taken. All users of one reserve share one loop.
   * @throws DmIoArgumentError pages (1 .. what is left of MAX_PAGES), loop
   */
  get(pages: number, loop?: Loop): void {
    checkPages(
      pages,
      MAX_PAGES - this.reservedRequests / REQUESTS_PER_PAGE,
      ' (the number of pages still available)',
    );
    if (loop !== undefined) {
      checkLoop(loop);
      this.bind(loop);
    }
    this.reservedRequests += pages * REQUESTS_PER_PAGE;
    while (this.freeList.length + this.startedCount < this.reservedRequests)
      this.freeList.push(new ServiceRequest(this));
    this.startWaiting();
  }

  /**
   * Gives `pages` back; never blocks. Requests accepted before still end. The last user's put refuses
   * new calls at once, and the pools go when the last request has ended.
   * @throws DmIoArgumentError pages: more than is held; nothing changes
   */
  put(pages: number): void {
    checkPages(pages, this.reservedRequests / REQUESTS_PER_PAGE, ' (the number of pages reserved)');
    this.reservedRequests -= pages * REQUESTS_PER_PAGE;
    while (
      this.freeList.length > 0 &&
      this.freeList.length + this.startedCount > this.reservedRequests
    ) {
      this.freeList.shift();
    }
    this.tearDownIfUnused();
  }

  /** Page list, from `offset` bytes into its first page. */
  sync(regions: readonly IoRegionSpec[], rw: Rw, list: PageList, offset: number): DmIoSyncResult {
    const needed = this.checkCall(regions, rw);
    checkPageList(list, offset, needed, rw);
    if (isMultiRegionRead(regions, rw)) return makeRejectedResult();
    checkCanBlock(this.getClient(regions).loop);
    const entry = this.allocateRequest();
    entry.request.memory.setPageList(list, offset);
    return this.submitSync(entry, regions, rw);
  }

  /** Page list, from `offset` bytes into its first page. */
  async<C>(
    regions: readonly IoRegionSpec[],
    rw: Rw,
    list: PageList,
    offset: number,
    fn: DmIoRoutine<C>,
    context: C,
  ): DmIoReturn {
    const needed = this.checkCall(regions, rw);
    checkPageList(list, offset, needed, rw);
    checkRoutine(fn);
    const entry = this.allocateRequest();
    entry.request.memory.setPageList(list, offset);
    return this.submitAsync(entry, regions, rw, fn as DmIoRoutine<unknown>, context);
  }

  /** Bio vectors: as many of `vecs` as the regions need. */
  syncBvec(regions: readonly IoRegionSpec[], rw: Rw, vecs: readonly BioVec[]): DmIoSyncResult {
    const used = checkVecs(vecs, this.checkCall(regions, rw));
    if (isMultiRegionRead(regions, rw)) return makeRejectedResult();
    checkCanBlock(this.getClient(regions).loop);
    const entry = this.allocateRequest();
    entry.request.memory.setVecs(vecs, used);
    return this.submitSync(entry, regions, rw);
  }

  /** Bio vectors: as many of `vecs` as the regions need. */
  asyncBvec<C>(
    regions: readonly IoRegionSpec[],
    rw: Rw,
    vecs: readonly BioVec[],
    fn: DmIoRoutine<C>,
    context: C,
  ): DmIoReturn {
    const used = checkVecs(vecs, this.checkCall(regions, rw));
    checkRoutine(fn);
    const entry = this.allocateRequest();
    entry.request.memory.setVecs(vecs, used);
    return this.submitAsync(entry, regions, rw, fn as DmIoRoutine<unknown>, context);
  }

  /** One contiguous buffer, from its start. */
  syncVm(regions: readonly IoRegionSpec[], rw: Rw, data: Uint8Array): DmIoSyncResult {
    checkBytes(data, this.checkCall(regions, rw));
    if (isMultiRegionRead(regions, rw)) return makeRejectedResult();
    checkCanBlock(this.getClient(regions).loop);
    const entry = this.allocateRequest();
    entry.request.memory.setBytes(data, 0);
    return this.submitSync(entry, regions, rw);
  }

  /** One contiguous buffer, from its start. */
  asyncVm<C>(
    regions: readonly IoRegionSpec[],
    rw: Rw,
    data: Uint8Array,
    fn: DmIoRoutine<C>,
    context: C,
  ): DmIoReturn {
    checkBytes(data, this.checkCall(regions, rw));
    checkRoutine(fn);
    const entry = this.allocateRequest();
    entry.request.memory.setBytes(data, 0);
    return this.submitAsync(entry, regions, rw, fn as DmIoRoutine<unknown>, context);
  }

  /** A request of ours has ended: its place first, then its routine (rules 8 and 24). */
  onRequestCompleted(entry: ServiceRequest): void {
    this.startedCount -= 1;
    this.startWaiting();
    const { fn, wait, context, request } = entry;
    if (wait !== null) {
      wait.isCompleted = true;
      if (wait.error === null) return; // submitSync takes the result and the record.
      wait.error.inFlight = false;
    }
    try {
      if (fn !== null) fn(request.errorBits, context, request);
    } finally {
      this.recycle(entry);
    }
  }

  /** Protected for the tests that plant bugs into a client. */
  protected makeClient(loop: Loop): DmIoClient {
    return new DmIoClient(loop);
  }

  private checkCall(regions: readonly IoRegionSpec[], rw: Rw): number {
    if (this.reservedRequests === 0)
      throw new DmIoArgumentError('reserve', 'no pages are reserved; call dmIoGet first');
    checkRw(rw);
    const needed = checkRegions(regions, this.client?.loop ?? null);
    if (regions.length === 0 && this.client === null) {
      throw new DmIoArgumentError(
        'regions',
        'an empty region list needs a loop to complete on; pass one to dmIoGet',
      );
    }
    return needed;
  }

  private getClient(regions: readonly IoRegionSpec[]): DmIoClient {
    return this.client ?? this.bind((regions[0] as IoRegionSpec).device.loop);
  }

  private bind(loop: Loop): DmIoClient {
    this.client ??= this.makeClient(loop);
    if (this.client.loop !== loop) {
      throw new DmIoArgumentError('loop', 'differs from the loop that other callers use');
    }
    return this.client;
  }

  private allocateRequest(): ServiceRequest {
    return this.freeList.shift() ?? new ServiceRequest(this);
  }

  private submitAsync(
    entry: ServiceRequest,
    regions: readonly IoRegionSpec[],
    rw: Rw,
    fn: DmIoRoutine<unknown>,
    context: unknown,
  ): DmIoReturn {
    entry.fn = fn;
    entry.context = context;
    entry.request.op = rw;
    setRegions(entry.request, regions);
    const client = this.getClient(regions);
    if (isMultiRegionRead(regions, rw)) {
      this.startedCount += 1;
      return rejectMultiRegionRead(entry.request, client.loop);
    }
    this.startOrQueue(entry);
    return 0;
  }

  private submitSync(
    entry: ServiceRequest,
    regions: readonly IoRegionSpec[],
    rw: Rw,
  ): DmIoSyncResult {
    const wait: SyncWait = { isCompleted: false, error: null };
    entry.wait = wait;
    entry.request.op = rw;
    entry.request.flags = REQ_FLAG.SYNC;
    setRegions(entry.request, regions);
    const loop = this.getClient(regions).loop;
    this.startOrQueue(entry);
    blockUntilCompleted(loop, wait);
    const result = toSyncResult(entry.request);
    this.recycle(entry);
    return result;
  }

  /** Behind those that wait already, or at once. */
  private startOrQueue(entry: ServiceRequest): void {
    if (this.waiting.length > 0 || this.startedCount >= this.getMaxInFlight())
      this.waiting.push(entry);
    else this.start(entry);
  }

  private start(entry: ServiceRequest): void {
    assert(this.client !== null, 'dm-io services without a client');
    this.startedCount += 1;
    this.client.submit(entry.request);
  }

  private startWaiting(): void {
    while (this.waiting.length > 0 && this.startedCount < this.getMaxInFlight()) {
      this.start(this.waiting.shift() as ServiceRequest);
    }
  }

  /** While the last user's requests drain there is still one place, or they never would. */
  private getMaxInFlight(): number {
    return Math.max(this.reservedRequests, 1);
  }

  /** A record made beyond the reserve is kept as long as there are users. */
  private recycle(entry: ServiceRequest): void {
    entry.reset();
    this.freeList.push(entry);
    this.tearDownIfUnused();
  }

  private tearDownIfUnused(): void {
    if (this.reservedRequests > 0 || this.startedCount > 0 || this.waiting.length > 0) return;
    this.client = null;
    while (this.freeList.length > 0) this.freeList.shift();
  }
}

/** Rule 1. */
function isMultiRegionRead(regions: readonly IoRegionSpec[], rw: Rw): boolean {
  return rw === REQ_OP.READ && regions.length > 1;
}

/** Bits and errnos untouched, as the kernel leaves them: no region was tried. */
function makeRejectedResult(): DmIoSyncResult {
  return { ret: EIO, errorBits: new ErrorBits(), errnos: [] };
}

function toSyncResult(request: DmIoCall): DmIoSyncResult {
  const errorBits = new ErrorBits();
  errorBits.copyFrom(request.errorBits);
  const errnos: number[] = [];
  for (let i = 0; i < request.regionCount; i += 1) errnos.push(request.regions[i]?.error ?? 0);
  return { ret: errorBits.isEmpty ? 0 : EIO, errorBits, errnos };
}

/** A request of the services, under way or waiting for a place. */
class ServiceRequest implements DmIoOwner {
  readonly request = new DmIoCall();
  fn: DmIoRoutine<unknown> | null = null;
  context: unknown = null;
  wait: SyncWait | null = null;
  private readonly services: DmIoServices;

  constructor(services: DmIoServices) {
    this.services = services;
    this.request.owner = this;
  }

  dmIoDone(): void {
    this.services.onRequestCompleted(this);
  }

  /** Nothing of the last caller's stays reachable. */
  reset(): void {
    this.fn = null;
    this.context = null;
    this.wait = null;
    this.request.flags = REQ_FLAG.NONE;
    this.request.memory.setNone();
    this.request.clearRegions();
  }
}
