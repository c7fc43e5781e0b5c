/*
 * One direction of a simulated socket connection between an NBD client and the daemon, with a
 * limited buffer and flow control.
 */

import type { Prng } from '../../support/util/prng.ts';
import type { SimClock } from '../harness/clock.ts';

/** The reading end of a pipe. */
export interface Receiver {
  /**
   * Returns the number of bytes consumed. Consuming fewer than all pauses the pipe until `resume`.
   */
  onData(bytes: Uint8Array): number;
  /** Called after the last byte, when the writer has closed the pipe. */
  onEnd(): void;
}

const NULL_RECEIVER: Receiver = { onData: (bytes) => bytes.length, onEnd: () => undefined };

/** The maximum delay before each delivery of bytes (a segment) to the receiver. */
const MAX_LATENCY_US = 200;
/**
 * Short segments are about as long as an NBD header, so that headers get split at every position.
 */
const MAX_SHORT_SEGMENT_BYTES = 40;

/**
 * A ring buffer that delivers bytes in order, in segments of random size, and only as fast as the
 * receiver consumes them.
 */
export class Pipe {
  receiver: Receiver = NULL_RECEIVER;
  /** Called when space becomes available after a short `write`. */
  onWritable: () => void = () => undefined;
  /** Called when the number of bytes given to `cutAfter` has been delivered. */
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

  /** The number of bytes written but not yet consumed. */
  get bufferedBytes(): number {
    return this.length;
  }

  /**
   * Buffers as much of the range as fits and returns that count. A stopped or ended pipe discards
   * the data and reports it all as written.
   */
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

  /** Closes the writing end. The receiver gets the buffered bytes and then `onEnd`. */
  end(): void {
    if (this.isEnding) return;
    this.isEnding = true;
    this.arm();
  }

  /**
   * Discards all buffered and future bytes without notifying the writer of an error. A writer that
   * was waiting for space is woken.
   */
  stop(): void {
    this.isStopped = true;
    this.length = 0;
    if (this.isFull) this.notifyWritable();
  }

  /** Resumes delivery to a receiver that had stopped consuming. */
  resume(): void {
    this.isPaused = false;
    this.arm();
  }

  /** Suspends delivery for `us` microseconds. */
  stall(us: number): void {
    this.stalledUntilUs = Math.max(this.stalledUntilUs, this.clock.nowMs() * 1000 + us);
  }

  /** Delivers only `bytes` more bytes and then calls `onCut`. */
  cutAfter(bytes: number): void {
    this.bytesUntilCut = bytes;
    if (bytes === 0) this.clock.schedule(0, () => this.onCut());
  }

  /** Delivers up to `maxBytes` immediately, unless the pipe is stopped or paused. */
  deliverNow(maxBytes: number): void {
    if (!this.isStopped && !this.isPaused) this.deliver(Math.min(maxBytes, this.length));
  }

  /** Clears `isFull` and schedules a call of `onWritable`. */
  private notifyWritable(): void {
    this.isFull = false;
    this.clock.schedule(0, () => this.onWritable());
  }

  /** Schedules the next delivery if there is something to deliver and none is scheduled. */
  private arm(): void {
    const isEmpty = this.length === 0 && !this.isEnding;
    if (this.isArmed || this.isStopped || this.isPaused || isEmpty) return;
    this.isArmed = true;
    const waitUs = this.stalledUntilUs - this.clock.nowMs() * 1000;
    this.clock.schedule(Math.max(waitUs, 1 + this.prng.below(MAX_LATENCY_US)), () => {
      this.isArmed = false;
      this.runScheduledDelivery();
    });
  }

  /**
   * Runs a scheduled delivery: passes all buffered bytes or a short segment to the receiver, and
   * schedules the next delivery. If the buffer is empty and the writer has closed the pipe, calls
   * `onEnd` instead. Postpones the delivery during a stall, and does nothing if the pipe is stopped
   * or paused.
   */
  private runScheduledDelivery(): void {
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

  /**
   * Offers `count` bytes to the receiver, or fewer if the limit of `cutAfter` comes first. Pauses
   * the pipe if the receiver does not consume them all, wakes a waiting writer if space was freed,
   * and calls `onCut` at the limit.
   */
  private deliver(count: number): void {
    const bytes = new Uint8Array(Math.min(count, this.bytesUntilCut));
    if (bytes.length === 0) return;
    const { ring } = this;
    const first = Math.min(bytes.length, ring.length - this.head);
    bytes.set(ring.subarray(this.head, this.head + first));
    bytes.set(ring.subarray(0, bytes.length - first), first);
    const consumed = this.receiver.onData(bytes);
    // Return if the receiver reset the connection inside `onData`.
    if (this.isStopped) return;
    this.isPaused = consumed < bytes.length;
    this.head = (this.head + consumed) % ring.length;
    this.length -= consumed;
    this.bytesUntilCut -= consumed;
    if (consumed > 0 && this.isFull) this.notifyWritable();
    if (this.bytesUntilCut === 0) this.onCut();
  }
}
