import type { Prng } from '../../../core/base/prng.ts';
import type { SimClock } from '../harness/clock.ts';

/** Who gets what comes out of a pipe. */
export interface Receiver {
  /** Returns how many it took; with fewer than all the rest waits until `resume`. */
  onData(bytes: Uint8Array): number;
  /** Behind the last byte: the other side sends no more. */
  onEnd(): void;
}

const NULL_RECEIVER: Receiver = { onData: (bytes) => bytes.length, onEnd: () => undefined };

/** Longest way of a segment, in microseconds. */
const MAX_LATENCY_US = 200;
/** Pieces of about a header's length, so that headers are cut anywhere. */
const MAX_SHORT_SEGMENT_BYTES = 40;

/**
 * One direction of a connection: so many bytes of sockets and line, which arrive in order, cut
 * anywhere, and only as fast as the receiver takes them. Who writes more than fits is told when there
 * is room again.
 */
export class Pipe {
  receiver: Receiver = NULL_RECEIVER;
  /** Told after a `write` that took less than all, when there is room. */
  onWritable: () => void = () => undefined;
  /** Told when `cutAfter` bytes have come out. */
  onCut: () => void = () => undefined;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private readonly ring: Uint8Array;
  private head = 0;
  private length = 0;
  private bytesUntilCut = Infinity;
  private isEnding = false;
  private isStopped = false;
  private isPaused = false;
  private isArmed = false;
  private isFull = false;
  private stalledUntilUs = 0;

  constructor(clock: SimClock, prng: Prng, capacity: number) {
    this.clock = clock;
    this.prng = prng;
    this.ring = new Uint8Array(capacity);
  }

  /** Bytes on their way. */
  get bufferedBytes(): number {
    return this.length;
  }

  /** Returns how many bytes fit; what is gone nowhere fits always. */
  write(bytes: Uint8Array, start: number, end: number): number {
    if (this.isStopped || this.isEnding) return end - start;
    const { ring } = this;
    const count = Math.min(end - start, ring.length - this.length);
    const tail = (this.head + this.length) % ring.length;
    const first = Math.min(count, ring.length - tail);
    ring.set(bytes.subarray(start, start + first), tail);
    ring.set(bytes.subarray(start + first, start + count), 0);
    this.length += count;
    this.isFull = count < end - start;
    this.arm();
    return count;
  }

  /** Nothing is sent any more; what was sent still arrives, and then the end of it. */
  end(): void {
    if (this.isEnding) return;
    this.isEnding = true;
    this.arm();
  }

  /** Nothing arrives any more. Who writes does not notice. */
  stop(): void {
    this.isStopped = true;
    this.length = 0;
    if (this.isFull) this.notifyWritable();
  }

  /** The receiver takes bytes again. */
  resume(): void {
    this.isPaused = false;
    this.arm();
  }

  /** Nothing arrives for so long; then all of it. */
  stall(us: number): void {
    this.stalledUntilUs = Math.max(this.stalledUntilUs, this.clock.nowMs() * 1000 + us);
  }

  cutAfter(bytes: number): void {
    this.bytesUntilCut = bytes;
    if (bytes === 0) this.clock.schedule(0, () => this.onCut());
  }

  /** At once, what of it the receiver may still get: it has no more time. */
  deliverNow(maxBytes: number): void {
    if (!this.isStopped && !this.isPaused) this.deliver(Math.min(maxBytes, this.length));
  }

  private notifyWritable(): void {
    this.isFull = false;
    this.clock.schedule(0, () => this.onWritable());
  }

  private arm(): void {
    const isEmpty = this.length === 0 && !this.isEnding;
    if (this.isArmed || this.isStopped || this.isPaused || isEmpty) return;
    this.isArmed = true;
    const waitUs = this.stalledUntilUs - this.clock.nowMs() * 1000;
    this.clock.schedule(Math.max(waitUs, 1 + this.prng.below(MAX_LATENCY_US)), () => {
      this.isArmed = false;
      this.fire();
    });
  }

  private fire(): void {
    if (this.isStopped || this.isPaused) return;
    if (this.stalledUntilUs > this.clock.nowMs() * 1000) {
      this.arm();
      return;
    }
    if (this.length > 0) {
      const isShort = this.prng.ratio(1, 4);
      const maxBytes = isShort ? this.prng.between(1, MAX_SHORT_SEGMENT_BYTES) : this.length;
      this.deliver(Math.min(maxBytes, this.length));
    } else if (this.isEnding) {
      this.isStopped = true;
      this.receiver.onEnd();
      return;
    }
    this.arm();
  }

  private deliver(count: number): void {
    const bytes = new Uint8Array(Math.min(count, this.bytesUntilCut));
    if (bytes.length === 0) return;
    const { ring } = this;
    const first = Math.min(bytes.length, ring.length - this.head);
    bytes.set(ring.subarray(this.head, this.head + first));
    bytes.set(ring.subarray(0, bytes.length - first), first);
    const consumed = this.receiver.onData(bytes);
    // It may have hung up inside.
    if (this.isStopped) return;
    this.isPaused = consumed < bytes.length;
    this.head = (this.head + consumed) % ring.length;
    this.length -= consumed;
    this.bytesUntilCut -= consumed;
    if (consumed > 0 && this.isFull) this.notifyWritable();
    if (this.bytesUntilCut === 0) this.onCut();
  }
}
