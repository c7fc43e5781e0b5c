// The driver of the randomized dm-io test. dm-io splits a request for one or more regions (sector
// ranges on devices) into bios. A batch runs several random requests ("cases", see cases.ts)
// concurrently on fake disks, often with a very small bio pool, and then checks the outcome against
// the reference model in model.ts.
//
// A case uses one of three APIs: DmIoServices (the "services", modeled on the kernel's dm_io_sync
// and dm_io_async, which hide the request object), `dmIo`, or `client.submit`. The "log" is the
// scheduler's list of all bios that the disks have received.
import { Prng } from '../util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { Loop } from '../../../core/block/loop.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { dmIo, DmIoCall } from '../../../core/dm-io/io.ts';
import { MEMORY_KIND, type PageList } from '../../../core/dm-io/memory.ts';
import type { DmIoRequest } from '../../../core/dm-io/request.ts';
import { DmIoServices, type DmIoRoutine, type Rw } from '../../../core/dm-io/services.ts';
import type { DmIoSyncResult } from '../../../core/dm-io/wait.ts';
import { makeCase, makeDisks, type DmIoCase } from './cases.ts';
import { DiskScheduler, type BioLogEntry } from './fake-disk.ts';
import { checkBatch, assignLogEntries, copyDisks, markExplicitRequest } from './model.ts';

const MAX_CASES = 12;

/**
 * Runs the batch that `seed` determines, and returns its number of requests.
 * @throws Error if dm-io's behavior differs from the model.
 */
export function runBatch(seed: number): number {
  const batch = new Batch(new Prng(seed));
  batch.run();
  return batch.cases.length;
}

/**
 * DmIoServices with a given bio pool size, so that requests have to wait for free bios. The pool
 * starts with `reserve` bios and may grow to `limit`.
 */
class SmallPoolServices extends DmIoServices {
  private readonly poolSize: readonly [reserve: number, limit: number];

  constructor(reserve: number, limit: number) {
    super();
    this.poolSize = [reserve, limit];
  }

  protected override makeClient(loop: Loop): DmIoClient {
    return new DmIoClient(loop, ...this.poolSize);
  }
}

class Batch {
  readonly cases: readonly DmIoCase[];
  private readonly prng: Prng;
  private readonly scheduler: DiskScheduler;
  private readonly client: DmIoClient;
  private readonly services: DmIoServices;
  /** The case that each logged bio belongs to. An entry is added when its case completes. */
  private readonly entryOwners = new Map<BioLogEntry, DmIoCase>();
  private startedCount = 0;
  /** A copy of each disk's content from before the first case. */
  private readonly initialContents;

  /** Draws the disks (1 to 8, or 64), 4 to MAX_CASES cases, and the size of the bio pools. */
  constructor(prng: Prng) {
    this.prng = prng;
    this.scheduler = new DiskScheduler(prng);
    const disks = makeDisks(prng, this.scheduler, prng.ratio(1, 4) ? 64 : prng.between(1, 8));
    const count = prng.between(4, MAX_CASES);
    this.cases = Array.from({ length: count }, () => makeCase(prng, disks));
    this.initialContents = copyDisks(disks);
    const reserve = prng.pick([1, 1, 2, 16]);
    const limit = reserve + prng.pick([0, 0, 1, 1024]);
    this.client = new DmIoClient(this.scheduler.loop, reserve, limit);
    this.services = new SmallPoolServices(reserve, limit);
  }

  /**
   * Starts all cases in random bursts, and completes their I/O.
   * @throws Error if dm-io has not released all of its resources afterward, or if a result differs
   *   from the model.
   */
  run(): void {
    this.services.get(1, this.scheduler.loop);
    while (this.startedCount < this.cases.length) {
      for (let n = this.prng.between(1, MAX_CASES); n > 0; n -= 1) this.startNext(true);
      if (this.prng.ratio(2, 3)) this.scheduler.drain();
    }
    this.scheduler.drain();
    this.services.put(1);
    if (!this.services.isTornDown) throw new Error('the services are not torn down');
    if (this.client.biosInFlight + this.client.requestsWaiting > 0)
      throw new Error('the client still has bios or requests');
    checkBatch(this.cases, this.scheduler, this.entryOwners, this.initialContents);
  }

  /**
   * Starts the next case, if any. A synchronous case is left for later unless `mayBlock` is true.
   */
  private startNext(mayBlock: boolean): void {
    const testCase = this.cases[this.startedCount];
    if (testCase === undefined || (testCase.isSync && !mayBlock)) return;
    this.startedCount += 1;
    testCase.logStart = this.scheduler.log.length;
    if (testCase.api === 'services') this.startService(testCase);
    else this.startRequest(testCase);
  }

  /**
   * Records the result of a case and assigns the logged bios to it. Sometimes starts the next case
   * from within the completion callback, if that case is asynchronous.
   *
   * `isInsideCall` is true if the call that submitted `testCase` has not returned yet. An
   * asynchronous case must never complete that early, and the model reports it later if one does.
   */
  private onCaseComplete(testCase: DmIoCase, request: DmIoRequest, isInsideCall: boolean): void {
    testCase.completionCount += 1;
    testCase.completedInline ||= isInsideCall && !testCase.isSync;
    testCase.request = request;
    testCase.errorBits = request.errorBits.toBigInt();
    testCase.errnos = testCase.regions.map((_, i) => request.regions[i]?.error ?? NaN);
    assignLogEntries(this.scheduler, this.entryOwners, testCase);
    if (this.scheduler.loop.isRunning && this.prng.ratio(1, 2)) this.startNext(false);
  }

  /**
   * Submits a case through the DmIoServices method that matches its mode (synchronous or
   * asynchronous) and memory type. A synchronous case has completed on return.
   */
  private startService(testCase: DmIoCase): void {
    const { regions, memory } = testCase;
    const { services } = this;
    const rw = testCase.op as Rw;
    let isInsideCall = true;
    const fn: DmIoRoutine<DmIoCase> = (_bits, context, request) =>
      this.onCaseComplete(context, request, isInsideCall);
    const list = memory.list as PageList;
    if (testCase.isSync) {
      if (memory.shape === 'pages') {
        this.recordSyncResult(testCase, services.sync(regions, rw, list, memory.offset));
      } else if (memory.shape === 'vecs') {
        this.recordSyncResult(testCase, services.syncBvec(regions, rw, memory.vecs));
      } else this.recordSyncResult(testCase, services.syncVm(regions, rw, memory.data));
    } else if (memory.shape === 'pages') {
      testCase.ret = services.async(regions, rw, list, memory.offset, fn, testCase);
    } else if (memory.shape === 'vecs') {
      testCase.ret = services.asyncBvec(regions, rw, memory.vecs, fn, testCase);
    } else testCase.ret = services.asyncVm(regions, rw, memory.data, fn, testCase);
    isInsideCall = false;
  }

  /**
   * Records the result of a synchronous DmIoServices call in its case, and assigns the logged bios
   * to the case.
   */
  private recordSyncResult(testCase: DmIoCase, result: DmIoSyncResult): void {
    testCase.completionCount += 1;
    testCase.ret = result.ret;
    testCase.errorBits = result.errorBits.toBigInt();
    testCase.errnos = result.errnos;
    assignLogEntries(this.scheduler, this.entryOwners, testCase);
  }

  /**
   * Submits a case with an explicit request object, through `dmIo` or `client.submit`. A
   * synchronous case has completed on return.
   */
  private startRequest(testCase: DmIoCase): void {
    const request = makeRequest(testCase);
    markExplicitRequest(request);
    request.client = this.client;
    let isInsideCall = true;
    if (!testCase.isSync) {
      request.owner = {
        dmIoDone: (r: DmIoRequest) => this.onCaseComplete(testCase, r, isInsideCall),
      };
    }
    if (testCase.api === 'dmIo') {
      testCase.ret = dmIo(request, testCase.regions);
      if (testCase.isSync) {
        if (testCase.op === REQ_OP.READ && testCase.regions.length > 1) request.errorBits.clear();
        this.onCaseComplete(testCase, request, true);
      }
    } else {
      for (const r of testCase.regions)
        request.addRegion(r.device, r.sector, r.count, r.memorySector);
      this.client.submit(request);
      testCase.ret = 0;
    }
    isInsideCall = false;
  }
}

/**
 * Returns a request with the case's operation, flags and memory. The caller adds the regions, the
 * client and the completion callback.
 */
function makeRequest({ op, flags, memory }: DmIoCase): DmIoCall {
  const request = new DmIoCall();
  request.op = op;
  request.flags = flags;
  if (memory.shape === 'pages') request.memory.setPageList(memory.list as PageList, memory.offset);
  if (memory.shape === 'vecs') request.memory.setVecs(memory.vecs, memory.vecs.length);
  if (memory.shape === 'vm') request.memory.setBytes(memory.data, memory.offset);
  if (memory.shape === 'none' && request.memory.kind !== MEMORY_KIND.NONE)
    throw new Error('a request without data has memory attached');
  return request;
}
