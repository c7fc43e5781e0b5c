/*
 * Manages the kernel threads (io-wq workers) that run the blocking operations of a ring, such as syncs.
 *
 * The kernel wakes the same idle worker for all operations that are submitted together. When that worker
 * blocks in the first operation, older kernels such as 6.12 start a new worker for the second one, even
 * if others are idle (`create_worker_cb` in io_uring/io-wq.c). Each flush of a mirror thus leaves a
 * thread behind for 5 seconds. Two rules prevent that without letting one leg delay another:
 *
 * - `WorkerLimit` (setup.ts) keeps the limit on workers just above the number of disk operations in flight, so
 *   that there is a worker for each operation, however many of them hang.
 * - At the limit, those kernels neither start a worker nor wake an idle one, and the second operation
 *   would wait for the first. `WorkerWaker` therefore submits an empty operation, which wakes another
 *   worker. Workers take operations in order, so its completion shows that all earlier ones have started.
 */

import type { Clock } from '../../../core/base/ports.ts';
import { IORING_OP } from '../../host/data-path/abi.ts';
import { RingOp, type IoUring } from './ring.ts';

type Ring = Pick<
  IoUring,
  'diskOpsInFlight' | 'diskOpSerial' | 'lastSyncSerial' | 'register' | 'prepare' | 'setAsync'
>;

/** How long a sync may wait for a worker. The legs of a mirror should flush in parallel. */
const SYNC_WAKE_MS = 0.1;
/** How long other operations may wait. Most of them complete sooner, and then need no wakeup. */
const WAKE_MS = 4;

/** An empty operation that a kernel worker must run. */
class NopOp extends RingOp {
  /** The value of `IoUring.diskOpSerial` when this operation was prepared. */
  serial = 0;
  private readonly waker: WorkerWaker;

  constructor(waker: WorkerWaker) {
    super();
    this.waker = waker;
  }

  onComplete(): void {
    this.waker.onNopComplete(this);
  }
}

/** Wakes kernel workers until every disk operation in flight is known to have started. */
export class WorkerWaker {
  private readonly ring: Ring;
  private readonly clock: Pick<Clock, 'nowMs'>;
  private readonly freeNops: NopOp[] = [];
  private nopsInFlight = 0;
  /** All disk operations up to this serial number have started. */
  private startedSerial = 0;
  /** The time of the next wakeup. A typed array holds it, because a field would allocate. */
  private readonly dueMs = Float64Array.of(Infinity);

  constructor(ring: Ring, clock: Pick<Clock, 'nowMs'>) {
    this.ring = ring;
    this.clock = clock;
  }

  get isArmed(): boolean {
    return this.dueMs[0] !== Infinity;
  }

  /** Returns the milliseconds until `update` must be called again, or Infinity. */
  untilNextMs(): number {
    return Math.max(0, this.dueMs[0]! - this.clock.nowMs());
  }

  /** Schedules or prepares a wakeup if one is needed. Call this before entering the ring. */
  update(): void {
    const { ring, dueMs } = this;
    // A single operation has nothing to wait for.
    if (ring.diskOpsInFlight < 2) this.startedSerial = ring.diskOpSerial;
    if (this.startedSerial === ring.diskOpSerial || this.nopsInFlight >= ring.diskOpsInFlight) {
      dueMs[0] = Infinity;
      return;
    }
    const nowMs = this.clock.nowMs();
    if (nowMs >= dueMs[0]!) {
      this.prepareNop();
      dueMs[0] = Infinity;
    }
    const hasSync = this.isPending(ring.lastSyncSerial);
    dueMs[0] = Math.min(dueMs[0]!, nowMs + (hasSync ? SYNC_WAKE_MS : WAKE_MS));
  }

  onNopComplete(nop: NopOp): void {
    if (this.isPending(nop.serial)) this.startedSerial = nop.serial;
    this.nopsInFlight -= 1;
    this.freeNops.push(nop);
  }

  /** Returns true if the operation with this serial number is not known to have started. */
  private isPending(serial: number): boolean {
    const last = this.ring.diskOpSerial;
    return (last - serial) >>> 0 < (last - this.startedSerial) >>> 0;
  }

  private prepareNop(): void {
    const { ring } = this;
    // eslint-disable-next-line no-restricted-syntax -- allocates only until the pool is large enough
    const nop = this.freeNops.pop() ?? new NopOp(this);
    if (nop.index === -1) ring.register(nop);
    nop.serial = ring.diskOpSerial;
    this.nopsInFlight += 1;
    ring.prepare(nop, IORING_OP.NOP, -1, 0, 0, 0, 0);
    ring.setAsync();
  }
}
