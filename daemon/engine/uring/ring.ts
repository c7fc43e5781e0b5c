/*
 * A minimal io_uring binding, comparable to liburing, that allocates nothing per operation. Callers
 * keep reusable RingOp objects, queue submission queue entries (SQEs) with `prepare`, submit them
 * with `enter`, and dispatch completion queue entries (CQEs) with `reap`.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { assert } from '../../../core/base/assert.ts';
import {
  CQE,
  IORING_ENTER,
  IORING_OFF,
  IORING_OP,
  PARAMS,
  IORING_SETUP,
  SQE,
  type OPCODE_WITH_FLAGS,
  SHIFTED_IOSQE_ASYNC,
  SHIFTED_IOSQE_CQE_SKIP_SUCCESS,
  IORING_SQ_CQ_OVERFLOW,
  IORING_SQ_TASKRUN,
  type Opcode,
} from '../../host/data-path/abi.ts';
import { setupRing, WorkerLimit, type RingProfile } from './setup.ts';
import { close, ioUringEnter, mapRing, unmap, type Mapping } from '../../host/data-path/syscall.ts';

/**
 * A reusable io_uring operation. The operation is registered with a ring, prepared, completed once
 * through `onComplete`, and may then be prepared again.
 *
 * The low word of an SQE's `user_data` is the operation's index in the ring's table. The high word
 * is the operation's generation, which increases with each use. A CQE with a different generation
 * is an internal error and fails an assertion.
 */
export abstract class RingOp {
  index = -1;
  generation = 0;
  inFlight = false;
  /** True for I/O on a file or disk, which may be impossible to cancel. */
  readonly isDiskIo: boolean = false;
  /** True if the operation uses IOSQE_CQE_SKIP_SUCCESS, and so produces a CQE only on failure. */
  skipsCqe = false;
  /** If `skipsCqe` is set, the submission queue tail just after this operation's SQE. */
  sqPosition = 0;
  /**
   * The buffer address for `prepareLinked`, as two signed 32-bit words. It is stored here because
   * V8 may allocate a heap number to pass an argument above 2^31.
   */
  addressLow = 0;
  addressHigh = 0;

  /** Sets the buffer address that every `prepareLinked` call for this operation uses. */
  setAddress(address: number): void {
    this.addressHigh = Math.floor(address / TWO32);
    this.addressLow = (address - this.addressHigh * TWO32) | 0;
  }

  /**
   * Called by `IoUring.reap`. `result` is the return value of the system call, or a negative errno.
   */
  abstract onComplete(result: number, flags: number): void;
}

const TWO32 = 4294967296;

function ignoreCompletion(): void {
  // Ignore the result of a cancellation at shutdown, because the thread is exiting.
}

class ShutdownCancelOp extends RingOp {
  readonly onComplete = ignoreCompletion;
}

/** A cell that is never notified, so that `Atomics.wait` on it acts as a sleep. */
const SLEEP_CELL = new Int32Array(new SharedArrayBuffer(4));

/** One io_uring instance, for use by a single thread. */
export class IoUring {
  readonly setupFlags: number;
  /** The number of prepared operations with `isDiskIo` that have not completed. */
  diskOpsInFlight = 0;
  /** The serial number of the latest such operation. It wraps around as a 32-bit integer. */
  diskOpSerial = 0;
  /** The serial number of the latest sync. */
  lastSyncSerial = 0;
  private readonly fd: number;
  private readonly workerLimit: WorkerLimit;
  private readonly mappings: readonly Mapping[];
  private readonly words: Uint32Array;
  private readonly results: Int32Array;
  private readonly sqes: Uint32Array;
  private readonly sqMask: number;
  private readonly sqEntries: number;
  private readonly sqHeadIndex: number;
  private readonly sqTailIndex: number;
  private readonly sqFlagsIndex: number;
  private readonly cqHeadIndex: number;
  private readonly cqTailIndex: number;
  private readonly cqMask: number;
  private readonly cqesIndex: number;
  private readonly ops: RingOp[] = [];
  private readonly freeIndexes: number[] = [];
  private tail = 0;
  private submitted = 0;
  private cqHead = 0;
  private opsInFlight = 0;

  /**
   * Creates and maps a ring. `entries` is the size of the submission queue and must be a power of
   * two.
   * @throws RingSetupError if io_uring_setup(2) fails.
   * @throws MissingFeatureError if the kernel is too old.
   */
  constructor(entries = 1024, profile: RingProfile = 'local') {
    const params = new Uint8Array(PARAMS.BYTES);
    const view = new DataView(params.buffer);
    const { fd, flags } = setupRing(entries, params, profile);
    const field = (offset: number): number => view.getUint32(offset, true);
    const cqBytes = field(PARAMS.cqCqes) + field(PARAMS.cqEntries) * CQE.WORDS * 4;
    const sqBytes = field(PARAMS.sqArray) + field(PARAMS.sqEntries) * 4;
    const ringMap = mapRing(fd, Math.max(cqBytes, sqBytes), IORING_OFF.SQ_RING);
    const sqeMap = mapRing(fd, field(PARAMS.sqEntries) * SQE.WORDS * 4, IORING_OFF.SQES);
    this.fd = fd;
    this.workerLimit = new WorkerLimit(fd);
    this.mappings = [ringMap, sqeMap];
    this.setupFlags = flags;
    this.words = new Uint32Array(ringMap.buffer);
    this.results = new Int32Array(ringMap.buffer);
    this.sqes = new Uint32Array(sqeMap.buffer);
    this.sqEntries = field(PARAMS.sqEntries);
    this.sqMask = this.sqEntries - 1;
    this.sqHeadIndex = field(PARAMS.sqHead) / 4;
    this.sqTailIndex = field(PARAMS.sqTail) / 4;
    this.sqFlagsIndex = field(PARAMS.sqFlags) / 4;
    this.cqHeadIndex = field(PARAMS.cqHead) / 4;
    this.cqTailIndex = field(PARAMS.cqTail) / 4;
    this.cqMask = field(PARAMS.cqEntries) - 1;
    this.cqesIndex = field(PARAMS.cqCqes) / 4;
    // Fill the SQ index array once with the identity mapping.
    const sqArrayIndex = field(PARAMS.sqArray) / 4;
    for (let i = 0; i < this.sqEntries; i += 1) this.words[sqArrayIndex + i] = i;
    this.tail = this.words[this.sqTailIndex] ?? 0;
    this.submitted = this.tail;
    this.cqHead = this.words[this.cqHeadIndex] ?? 0;
  }

  /**
   * Returns the number of prepared operations that have not completed, excluding those that skip
   * their CQE.
   */
  get inFlight(): number {
    return this.opsInFlight;
  }

  get opTableSize(): number {
    return this.ops.length;
  }

  get unsubmitted(): number {
    return (this.tail - this.submitted) >>> 0;
  }

  /**
   * Assigns the operation a slot in the table. An operation must be registered before it is
   * prepared.
   */
  register(op: RingOp): void {
    assert(op.index === -1, 'a ring operation was registered twice');
    const index = this.freeIndexes.pop() ?? this.ops.length;
    op.index = index;
    this.ops[index] = op;
  }

  /** Frees the operation's slot. The operation must not be in flight. */
  unregister(op: RingOp): void {
    assert(
      !op.inFlight && this.ops[op.index] === op,
      'a ring operation in flight was unregistered',
    );
    this.freeIndexes.push(op.index);
    op.index = -1;
  }

  /**
   * Submits the queued SQEs until `count` entries are free. One attempt may not be enough, because
   * `io_submit_sqes` returns EAGAIN or a short count if it cannot allocate a request.
   */
  private makeSpace(count: number): void {
    while (this.unsubmitted + count > this.sqEntries) this.enter(0);
  }

  /**
   * Queues one SQE for the next `enter`. If the queue is full, the earlier entries are submitted
   * first.
   */
  prepare(
    op: RingOp,
    opcode: Opcode,
    fd: number,
    address: number,
    length: number,
    offset: number,
    opFlags: number,
  ): void {
    assert(!op.inFlight && op.index >= 0, 'a ring operation is in flight or not registered');
    this.makeSpace(1);
    op.inFlight = true;
    op.generation = (op.generation + 1) >>> 0;
    this.opsInFlight += 1;
    if (op.isDiskIo) {
      this.diskOpsInFlight += 1;
      this.diskOpSerial = (this.diskOpSerial + 1) | 0;
      if (opcode === IORING_OP.FSYNC) this.lastSyncSerial = this.diskOpSerial;
    }
    const sqes = this.sqes;
    const base = (this.tail & this.sqMask) * SQE.WORDS;
    const offsetHigh = Math.floor(offset / TWO32);
    const addressHigh = Math.floor(address / TWO32);
    sqes[base + SQE.opcodeFlagsIoprio] = opcode;
    sqes[base + SQE.fd] = fd;
    sqes[base + SQE.offsetLow] = offset - offsetHigh * TWO32;
    sqes[base + SQE.offsetHigh] = offsetHigh;
    sqes[base + SQE.addressLow] = address - addressHigh * TWO32;
    sqes[base + SQE.addressHigh] = addressHigh;
    sqes[base + SQE.length] = length;
    sqes[base + SQE.opFlags] = opFlags;
    sqes[base + SQE.userDataLow] = op.index;
    sqes[base + SQE.userDataHigh] = op.generation;
    sqes[base + SQE.bufIndex] = 0;
    sqes[base + SQE.fileIndex] = 0;
    this.tail = (this.tail + 1) >>> 0;
  }

  /**
   * Queues an SQE with IOSQE_IO_LINK and IOSQE_CQE_SKIP_SUCCESS, for the buffer set by
   * `op.setAddress`. The operation that the caller prepares next (the successor) starts only after
   * `op` has succeeded.
   *
   * Only one of the two operations produces a CQE, and the caller must `retire` the other. If `op`
   * fails, the successor never starts and has no CQE. If the successor completes, `op` has
   * succeeded.
   */
  prepareLinked(
    op: RingOp,
    opcode: typeof OPCODE_WITH_FLAGS.SEND_IO_LINK,
    fd: number,
    length: number,
    opFlags: number,
  ): void {
    // Make space for both SQEs, because an IOSQE_IO_LINK chain cannot span two submissions.
    this.makeSpace(2);
    this.prepare(op, opcode, fd, 0, length, 0, opFlags);
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.addressLow] = op.addressLow;
    this.sqes[base + SQE.addressHigh] = op.addressHigh;
    this.setSkipCqe(op);
  }

  /**
   * Sets the address of the last SQE to the iov_base of `iovec`. Unlike the `address` argument of
   * `prepare`, this never makes V8 allocate a heap number for an address above 2^31.
   */
  setBuffer(iovec: Uint32Array): void {
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.addressLow] = iovec[0]!;
    this.sqes[base + SQE.addressHigh] = iovec[1]!;
  }

  /**
   * Sets IOSQE_ASYNC on the last SQE, so that a kernel worker runs it and the submission cannot
   * block.
   */
  setAsync(): void {
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.opcodeFlagsIoprio]! |= SHIFTED_IOSQE_ASYNC;
  }

  /**
   * Sets IOSQE_CQE_SKIP_SUCCESS on the last SQE, which must belong to `op`. A successful operation
   * then has no CQE, so the caller must `retire` it once success is certain, for example when a
   * later operation completes.
   */
  setSkipCqe(op: RingOp): void {
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.opcodeFlagsIoprio]! |= SHIFTED_IOSQE_CQE_SKIP_SUCCESS;
    op.skipsCqe = true;
    op.sqPosition = this.tail;
    this.opsInFlight -= 1;
  }

  /**
   * Returns true if the kernel has consumed the SQE of an operation that skips its CQE, so that an
   * immediate failure would be visible in the completion queue. Returns false during a completion
   * queue overflow, which could hide the failure.
   */
  isSubmitted(op: RingOp): boolean {
    if ((this.words[this.sqFlagsIndex]! & IORING_SQ_CQ_OVERFLOW) !== 0) return false;
    return ((this.submitted - op.sqPosition) | 0) >= 0;
  }

  hasCqe(op: RingOp): boolean {
    const { words } = this;
    for (let head = this.cqHead; head !== this.cqTail; head = (head + 1) >>> 0) {
      const base = this.cqesIndex + (head & this.cqMask) * CQE.WORDS;
      if (
        words[base + CQE.userDataLow] === op.index &&
        words[base + CQE.userDataHigh] === op.generation
      ) {
        return true;
      }
    }
    return false;
  }

  /**
   * Marks an operation as finished, without calling `onComplete`. `reap` does this for each CQE.
   * Other code may call this method only if the kernel will post no CQE for the operation.
   */
  retire(op: RingOp): void {
    assert(op.inFlight, 'retired an operation that is not in flight');
    op.inFlight = false;
    if (!op.skipsCqe) this.opsInFlight -= 1;
    if (op.isDiskIo) this.diskOpsInFlight -= 1;
    op.skipsCqe = false;
  }

  /**
   * Uses `op` to request cancellation of `target`. The target still completes, possibly with
   * ECANCELED.
   */
  prepareCancel(op: RingOp, target: RingOp): void {
    assert(target.inFlight, 'canceled an operation that is not in flight');
    this.prepare(op, IORING_OP.ASYNC_CANCEL, -1, 0, 0, 0, 0);
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.addressLow] = target.index;
    this.sqes[base + SQE.addressHigh] = target.generation;
  }

  /**
   * Submits the prepared SQEs and waits for at least `minComplete` CQEs (0 does not block).
   * `timeoutArgument` is the address of a struct io_uring_getevents_arg, or 0 for no timeout. After
   * EINTR, ETIME, EAGAIN or EBUSY, the method returns early without reporting the error. Any other
   * error fails an assertion.
   */
  enter(minComplete: number, timeoutArgument = 0): void {
    if (this.unsubmitted > 0) this.workerLimit.update(this.diskOpsInFlight);
    this.words[this.sqTailIndex] = this.tail;
    const flags =
      timeoutArgument === 0
        ? IORING_ENTER.GETEVENTS
        : IORING_ENTER.GETEVENTS | IORING_ENTER.EXT_ARG;
    const bytes = timeoutArgument === 0 ? 0 : 24;
    const result = ioUringEnter(
      this.fd,
      this.unsubmitted,
      minComplete,
      flags,
      timeoutArgument,
      bytes,
    );
    if (result >= 0) {
      this.submitted = (this.submitted + result) >>> 0;
      return;
    }
    // Tolerate io_uring_enter failing because of a signal, a timeout or a full completion queue.
    // Nothing is lost in these cases, because the caller reaps completions and enters again.
    const errno = -result;
    assert(
      errno === ERRNO.EINTR ||
        errno === ERRNO.ETIME ||
        errno === ERRNO.EAGAIN ||
        errno === ERRNO.EBUSY,
      'io_uring_enter failed',
    );
    this.submitted = this.words[this.sqHeadIndex]!;
  }

  /**
   * Returns the completion queue tail. The load is atomic because kernel workers can post CQEs at
   * any time, and the entries must be read after the tail that covers them.
   */
  private get cqTail(): number {
    return Atomics.load(this.words, this.cqTailIndex);
  }

  get hasCompletions(): boolean {
    return this.cqTail !== this.cqHead;
  }

  /**
   * Returns true if CQEs are waiting, or if the kernel has flagged task work that the next `enter`
   * will turn into CQEs. A busy-polling caller can check this without a system call. If
   * `hasTaskrunFlag` is false, the kernel does not flag task work and the caller must call `enter`.
   */
  get hasPendingWork(): boolean {
    if (this.hasCompletions) return true;
    return (Atomics.load(this.words, this.sqFlagsIndex) & IORING_SQ_TASKRUN) !== 0;
  }

  /**
   * Returns true if the ring has IORING_SETUP_TASKRUN_FLAG, so that `hasPendingWork` sees task
   * work.
   */
  get hasTaskrunFlag(): boolean {
    return (this.setupFlags & IORING_SETUP.TASKRUN_FLAG) !== 0;
  }

  /**
   * Returns true if the kernel supports IORING_RECVSEND_POLL_FIRST and IOSQE_CQE_SKIP_SUCCESS.
   * Support is inferred from IORING_SETUP_SINGLE_ISSUER (Linux 6.0), which is newer than both.
   */
  get supportsPollFirst(): boolean {
    return (this.setupFlags & IORING_SETUP.SINGLE_ISSUER) !== 0;
  }

  /** Calls `onComplete` for every available CQE, and returns the number of CQEs. */
  reap(): number {
    const words = this.words;
    let count = 0;
    let head = this.cqHead;
    let tail = this.cqTail;
    while (head !== tail) {
      const base = this.cqesIndex + (head & this.cqMask) * CQE.WORDS;
      const index = words[base + CQE.userDataLow]!;
      const generation = words[base + CQE.userDataHigh]!;
      const result = this.results[base + CQE.result]!;
      const flags = words[base + CQE.flags]!;
      head = (head + 1) >>> 0;
      // Return the CQE slot to the kernel before the callback can submit more operations. The store is
      // atomic, because arm64 could otherwise make it visible before the entry has been read.
      this.cqHead = head;
      Atomics.store(words, this.cqHeadIndex, head);
      const op = this.ops[index]!;
      assert(
        op.inFlight && op.generation === generation,
        'the completion does not match its operation',
      );
      this.retire(op);
      count += 1;
      op.onComplete(result, flags);
      if (head === tail) tail = this.cqTail;
    }
    return count;
  }

  /**
   * Cancels all operations in flight, without calling their callbacks, and waits up to `timeoutMs`
   * for them. Returns false if some are still in flight, in which case the kernel may still access
   * their buffers.
   */
  cancelAll(timeoutMs: number): boolean {
    for (let i = this.ops.length - 1; i >= 0; i -= 1) {
      const op = this.ops[i]!;
      if (!op.inFlight) continue;
      op.onComplete = ignoreCompletion;
      // eslint-disable-next-line no-restricted-syntax -- allocates only when the ring shuts down
      const cancel = new ShutdownCancelOp();
      this.register(cancel);
      this.prepareCancel(cancel, op);
    }
    const deadlineMs = performance.now() + timeoutMs;
    while (this.opsInFlight > 0 && performance.now() < deadlineMs) {
      this.enter(0);
      if (this.reap() === 0) Atomics.wait(SLEEP_CELL, 0, 0, 1);
    }
    return this.opsInFlight === 0;
  }

  /** Forgets the SQEs that have not been submitted. Their callbacks are never called. */
  discardUnsubmitted(): void {
    for (; this.tail !== this.submitted; this.tail = (this.tail - 1) >>> 0) {
      const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
      const op = this.ops[this.sqes[base + SQE.userDataLow]!]!;
      if (op.inFlight) this.retire(op);
    }
  }

  /** Blocks until no disk I/O is in flight, however long that takes. Call `cancelAll` first. */
  waitForDiskIo(): void {
    for (let i = 0; i < this.ops.length; i += 1) {
      const op = this.ops[i]!;
      while (op.isDiskIo && op.inFlight) {
        this.enter(1);
        this.reap();
      }
    }
  }

  /**
   * Unmaps and closes the ring, which makes the kernel cancel all operations. The ring must not be
   * used again.
   */
  close(): void {
    // Unmap the queues as well as closing the descriptor, because each mapping holds a reference to
    // the ring.
    this.mappings.forEach(unmap);
    close(this.fd);
  }
}
