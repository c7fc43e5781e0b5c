/*
 * Keeps a hung filesystem from blocking writes to other filesystems inside io_uring.
 *
 * The kernel workers of a thread serialize the writes and fallocates of each regular file. They do
 * so by a 6-bit hash of the inode (io_wq_hash_work), so a write that hangs also blocks one in 64 of
 * all other files. Canceling the blocked writes is not enough, because a worker takes a whole chain
 * of them at once, after which they can no longer be canceled.
 *
 * The invariant is therefore that any two files with such operations in the ring are on the same
 * filesystem, or are known to be in different hash buckets. Other files take turns, and are probed
 * between two turns (bucket-probe.ts). After their first writes, the legs of 63 in 64 mirrors are
 * thus written in parallel. A turn normally lasts microseconds, because it only fills the page cache.
 * While a turn is overdue, the writes to all other filesystems bypass the ring, and the control
 * thread runs them on libuv's thread pool.
 */

import type { Clock } from '../../../core/base/ports.ts';
import { Ring as Queue } from '../../../core/base/ring.ts';
import type { ProbeBuckets } from './bucket-probe.ts';

/** A turn is overdue after one to two of these periods. */
const CHECK_MS = 10;
/** Two files are assumed to share a bucket after this many inconclusive probes. */
const MAX_PROBES = 8;
const INDEPENDENT = MAX_PROBES + 1;

/** A file whose writes the kernel serializes. */
export class SerializedFile {
  readonly fd: number;
  readonly storageId: string;
  /** The number of inconclusive probes with another file, or `INDEPENDENT`. */
  readonly probes = new WeakMap<SerializedFile, number>();
  opsInRing = 0;

  constructor(fd: number, storageId: string) {
    this.fd = fd;
    this.storageId = storageId;
  }
}

/** A write or fallocate that the kernel would serialize. */
export interface SerializedOp {
  readonly file: SerializedFile;
  /** Starts the operation in the ring. It must call `WriteTurns.finish` once it has finished. */
  startInRing(): void;
  startOnPool(): void;
}

/** Decides when and where the serialized operations of one thread run. */
export class WriteTurns {
  private readonly clock: Clock;
  private readonly waiting = new Queue<SerializedOp>(64);
  private readonly onTimer: () => void;
  private readonly probeBuckets: ProbeBuckets;
  /** The first `fileCount` entries have operations in the ring. Shrinking the array would allocate. */
  private readonly files: SerializedFile[] = [];
  private fileCount = 0;
  private isProbing = false;
  private isOverdue = false;
  private isTimerArmed = false;
  /** True if a turn has ended since the timer was armed. */
  private hasProgressed = false;

  constructor(clock: Clock, probeBuckets: ProbeBuckets) {
    this.probeBuckets = probeBuckets;
    this.clock = clock;
    this.onTimer = this.check.bind(this);
  }

  /** Starts the operation now or later. A turn accepts no more operations once others wait. */
  submit(op: SerializedOp): void {
    this.dispatch(op, this.waiting.length === 0);
  }

  /** Ends an operation in the ring. After the last, the file that has waited longest is next. */
  finish(file: SerializedFile): void {
    file.opsInRing -= 1;
    if (file.opsInRing > 0) return;
    this.fileCount -= 1;
    this.files[this.files.indexOf(file)] = this.files[this.fileCount]!;
    if (this.fileCount > 0) {
      if (this.isOverdue) this.dispatchWaiting();
      return;
    }
    const next = this.waiting.peek()?.file ?? file;
    if (next.storageId === file.storageId || (file.probes.get(next) ?? 0) >= MAX_PROBES)
      this.startTurn();
    else this.probe(file, next);
  }

  private probe(a: SerializedFile, b: SerializedFile): void {
    this.isProbing = true;
    // eslint-disable-next-line no-restricted-syntax -- at most MAX_PROBES times for two files
    this.probeBuckets(a.fd, b.fd, (differ) => {
      const probes = differ ? INDEPENDENT : (a.probes.get(b) ?? 0) + 1;
      a.probes.set(b, probes);
      b.probes.set(a, probes);
      this.isProbing = false;
      this.startTurn();
    });
  }

  private startTurn(): void {
    this.isOverdue = false;
    this.hasProgressed = true;
    this.dispatchWaiting();
  }

  private dispatchWaiting(): void {
    for (let left = this.waiting.length; left > 0; left -= 1)
      this.dispatch(this.waiting.shift()!, true);
  }

  private dispatch(op: SerializedOp, mayJoinTurn: boolean): void {
    const { file } = op;
    let mayUseRing = mayJoinTurn && !this.isOverdue && !this.isProbing;
    let mayUsePool = this.isOverdue;
    for (let i = 0; i < this.fileCount; i += 1) {
      const other = this.files[i]!;
      if (other.storageId === file.storageId) mayUsePool = false;
      else mayUseRing &&= file.probes.get(other) === INDEPENDENT;
    }
    if (mayUseRing) this.startInRing(op);
    else if (mayUsePool) op.startOnPool();
    else {
      this.waiting.push(op);
      this.armTimer();
    }
  }

  private startInRing(op: SerializedOp): void {
    const { file } = op;
    if (file.opsInRing === 0) {
      this.files[this.fileCount] = file;
      this.fileCount += 1;
    }
    file.opsInRing += 1;
    op.startInRing();
  }

  private armTimer(): void {
    if (this.isTimerArmed || this.isOverdue) return;
    this.isTimerArmed = true;
    this.hasProgressed = false;
    this.clock.after(CHECK_MS, this.onTimer);
  }

  private check(): void {
    this.isTimerArmed = false;
    if (this.waiting.length === 0) return;
    if (this.hasProgressed) {
      this.armTimer();
      return;
    }
    this.isOverdue = true;
    this.dispatchWaiting();
  }
}
