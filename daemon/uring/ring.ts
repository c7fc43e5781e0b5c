import { assert } from '../../core/base/assert.ts';
import {
  CQE,
  IORING_ENTER,
  IORING_OFF,
  IORING_OP,
  PARAMS,
  IORING_SETUP,
  SQE,
  IOSQE_ASYNC,
  IOSQE_CQE_SKIP_SUCCESS,
  IORING_SQ_CQ_OVERFLOW,
  IORING_SQ_TASKRUN,
  type Opcode,
} from './abi.ts';
import { setupRing, type RingProfile } from './setup.ts';
import { close, ioUringEnter, mapRing, unmap, type Mapping } from './syscall.ts';

/**
 * Keyspace contract: `user_data` is the index of the operation's record in the ring's table (low
 * word) and the record's generation (high word). A completion whose generation is not the record's
 * is a broken promise of ours, and is asserted.
 *
 * An operation is submitted, ends once (`ended`), and may then be submitted again.
 */
export abstract class RingOp {
  index = -1;
  generation = 0;
  inFlight = false;
  /** Ends only if it fails. */
  skipsCqe = false;
  /** Of a silent one: how many entries the queue had taken with it. */
  sqPosition = 0;
  /** As signed words: a number above 2^31 would be boxed on its way through a call. */
  addressLow = 0;
  addressHigh = 0;

  /** Of memory it uses each time. */
  setAddress(address: number): void {
    this.addressHigh = Math.floor(address / TWO32);
    this.addressLow = (address - this.addressHigh * TWO32) | 0;
  }

  /** `result`: as the system call would return it, or minus the errno. From `Ring.reap`. */
  abstract onComplete(result: number, flags: number): void;
}

const EINTR = 4;
const EAGAIN = 11;
const EBUSY = 16;
const ETIME = 62;
const TWO32 = 4294967296;

function ignoreCompletion(): void {
  // The thread is ending.
}

class ShutdownCancelOp extends RingOp {
  readonly onComplete = ignoreCompletion;
}

/** Nothing ever wakes who waits here. */
const SLEEP_CELL = new Int32Array(new SharedArrayBuffer(4));

/** One io_uring, used by one thread. Entries are written into the mapped queue; `enter` sends all. */
export class IoUring {
  readonly setupFlags: number;
  private readonly fd: number;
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

  /** `entries`: a power of two. Throws RingSetupError when the kernel gives none. */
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
    // The indirection array maps slot i to entry i, once and for all.
    const sqArrayIndex = field(PARAMS.sqArray) / 4;
    for (let i = 0; i < this.sqEntries; i += 1) this.words[sqArrayIndex + i] = i;
    this.tail = this.words[this.sqTailIndex] ?? 0;
    this.submitted = this.tail;
    this.cqHead = this.words[this.cqHeadIndex] ?? 0;
  }

  /** Operations submitted and not ended. */
  get inFlight(): number {
    return this.opsInFlight;
  }

  /** Places in the table of operations, in use or free. */
  get opTableSize(): number {
    return this.ops.length;
  }

  /** Entries written and not yet given to the kernel. */
  get unsubmitted(): number {
    return (this.tail - this.submitted) >>> 0;
  }

  /** Gives the record its place in the table; once in its life, before its first use. */
  register(op: RingOp): void {
    assert(op.index === -1, 'a ring operation was registered twice');
    const index = this.freeIndexes.pop() ?? this.ops.length;
    op.index = index;
    this.ops[index] = op;
  }

  /** Takes the record out again; it must not be in flight. */
  unregister(op: RingOp): void {
    assert(
      !op.inFlight && this.ops[op.index] === op,
      'a ring operation in flight was unregistered',
    );
    this.freeIndexes.push(op.index);
    op.index = -1;
  }

  /** Writes one entry. It goes to the kernel with the next `enter` (at once when the queue is full). */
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
    if ((this.tail - this.words[this.sqHeadIndex]!) >>> 0 >= this.sqEntries) this.enter(0);
    op.inFlight = true;
    op.generation = (op.generation + 1) >>> 0;
    this.opsInFlight += 1;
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
   * Writes an entry that the next one waits for. It ends only if it fails, and then the next one was
   * never begun and does not end: `forget` it. When the next one ends, `forget` this one. Its memory is
   * where `op.setAddress` said.
   */
  prepareLinked(
    op: RingOp,
    opcode: typeof IORING_OP.SEND_IO_LINK,
    fd: number,
    length: number,
    opFlags: number,
  ): void {
    // What waits for each other is given to the kernel in one call.
    if (this.unsubmitted + 2 > this.sqEntries) this.enter(0);
    this.prepare(op, opcode, fd, 0, length, 0, opFlags);
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.addressLow] = op.addressLow;
    this.sqes[base + SQE.addressHigh] = op.addressHigh;
    this.setSkipCqe(op);
  }

  /** What was prepared last is a helper thread's from the start: submitting it never waits for anybody. */
  setAsync(): void {
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.opcodeFlagsIoprio]! |= IOSQE_ASYNC;
  }

  /** What was prepared last ends only if it fails: `forget` it when something behind it has ended. */
  setSkipCqe(op: RingOp): void {
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.opcodeFlagsIoprio]! |= IOSQE_CQE_SKIP_SUCCESS;
    op.skipsCqe = true;
    op.sqPosition = this.tail;
    this.opsInFlight -= 1;
  }

  /** Of a silent one: the kernel has it, and would have said by now that it failed. */
  isSubmitted(op: RingOp): boolean {
    if ((this.words[this.sqFlagsIndex]! & IORING_SQ_CQ_OVERFLOW) !== 0) return false;
    return ((this.submitted - op.sqPosition) | 0) >= 0;
  }

  /** Its completion is there, and will be told when its turn comes. */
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

  /** The kernel will say nothing about it any more. */
  retire(op: RingOp): void {
    assert(op.inFlight, 'abandoned an operation that is not in flight');
    op.inFlight = false;
    if (!op.skipsCqe) this.opsInFlight -= 1;
    op.skipsCqe = false;
  }

  /** Asks the kernel to give an operation up; it ends in any case, perhaps as ECANCELED. */
  prepareCancel(op: RingOp, target: RingOp): void {
    assert(target.inFlight, 'canceled an operation that is not in flight');
    this.prepare(op, IORING_OP.ASYNC_CANCEL, -1, 0, 0, 0, 0);
    const base = ((this.tail - 1) & this.sqMask) * SQE.WORDS;
    this.sqes[base + SQE.addressLow] = target.index;
    this.sqes[base + SQE.addressHigh] = target.generation;
  }

  /**
   * Gives the kernel what was prepared and waits for at least `wait` completions (0: does not
   * block). `timeoutArgument`: address of a struct io_uring_getevents_arg, 0 for none.
   */
  enter(minComplete: number, timeoutArgument = 0): void {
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
    // A signal, the time-out, or a full completion queue: nothing is lost, the caller reaps.
    const errno = -result;
    assert(
      errno === EINTR || errno === ETIME || errno === EAGAIN || errno === EBUSY,
      'io_uring_enter failed',
    );
    this.submitted = this.words[this.sqHeadIndex]!;
  }

  /** Helper threads may write completions at any moment: what lies before the tail is read behind it. */
  private get cqTail(): number {
    return Atomics.load(this.words, this.cqTailIndex);
  }

  /** True when completions are there to be reaped. */
  get hasCompletions(): boolean {
    return this.cqTail !== this.cqHead;
  }

  /**
   * True when completions are there, or will be with the next `enter`: the kernel has put work for us
   * aside and says so in the mapped queue. For who looks again and again without a system call; where
   * the kernel cannot say so (`hasTaskrunFlag`), it must enter to see.
   */
  get hasPendingWork(): boolean {
    if (this.hasCompletions) return true;
    return (Atomics.load(this.words, this.sqFlagsIndex) & IORING_SQ_TASKRUN) !== 0;
  }

  /** `hasPendingWork` sees all there is without a system call. */
  get hasTaskrunFlag(): boolean {
    return (this.setupFlags & IORING_SETUP.TASKRUN_FLAG) !== 0;
  }

  /** The kernel knows OP.RECV_POLL_FIRST and `setSkipCqe`: SINGLE_ISSUER (6.0) is younger. */
  get supportsPollFirst(): boolean {
    return (this.setupFlags & IORING_SETUP.SINGLE_ISSUER) !== 0;
  }

  /** Ends every operation whose completion is there. Returns how many. */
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
      // The place is the kernel's again before anybody can prepare more.
      this.cqHead = head;
      words[this.cqHeadIndex] = head;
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
   * Takes back whatever is in flight, and tells nobody. False: the kernel keeps some of it, and may
   * still use its memory.
   */
  cancelAll(timeoutMs: number): boolean {
    for (let i = this.ops.length - 1; i >= 0; i -= 1) {
      const op = this.ops[i]!;
      if (!op.inFlight) continue;
      op.onComplete = ignoreCompletion;
      // eslint-disable-next-line no-restricted-syntax -- once in a ring's life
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

  /** The kernel takes back what is in flight. Nobody may use the ring after this: its memory is gone. */
  close(): void {
    // Each mapping holds the ring, as the descriptor does.
    this.mappings.forEach(unmap);
    close(this.fd);
  }
}
