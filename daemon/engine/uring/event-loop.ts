/*
 * The event loop of an I/O thread that uses the io_uring engine. daemon/engine/worker creates one
 * DataPlane, which is this loop with its resources, per thread.
 *
 * Terms:
 * - A stream is the connection of one NBD client (stream.ts).
 * - To flush a stream or link means to send its queued messages. It is unrelated to a disk flush.
 * - The arena is the memory that holds the payloads of client requests. When the arena is full, a
 *   request may use one of a few small spare slots.
 * - Inline I/O is done with a plain system call instead of the ring. Each iteration has a byte
 *   budget for inline reads (engine.ts).
 * - The control thread writes to an eventfd after posting a message to this thread.
 */

import { assert } from '../../../core/base/assert.ts';
import { Ring as Queue } from '../../../core/base/ring.ts';
import { Arena, SPARE_SLOT_BYTES } from '../../../core/block/arena.ts';
import { Loop } from '../../../core/block/loop.ts';
import type { Export } from '../../../core/export/export.ts';
import { Session } from '../../../core/export/session.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { IORING_OP } from '../../host/data-path/abi.ts';
import type { ClientSocket } from '../../nbd/server/socket-handoff.ts';
import { UringEngine } from './engine.ts';
import { WorkerWaker } from './kernel-workers.ts';
import { RingMemory, type ScratchBuffer } from '../../host/data-path/memory.ts';
import { MESSAGE_BUFFERS_BYTES } from './message-buffers.ts';
import type { LinkBuffers } from './remote-link.ts';
import { IoUring, RingOp } from './ring.ts';
import { SQ_ENTRIES, type RingProfile } from './setup.ts';
import { StallWatch } from './stall-watch.ts';
import { elapsedUs, stopwatchUs } from './stopwatch.ts';
import { type StreamHost, RECV_BUFFER_BYTES, STREAMS_PER_ITERATION } from './stream-host.ts';
import { UringStream } from './stream.ts';
import { yieldCpu } from '../../host/data-path/syscall.ts';
import { DataPlaneClock } from './timers.ts';
import { cpus } from 'node:os';

export interface DataPlaneOptions {
  /** The size of the arena. Must be a power of two and at least 64 MiB. */
  readonly arenaBytes: number;
  readonly maxConnections: number;
  /**
   * How long a client may make no progress while it holds memory that others need, before it is
   * dropped.
   */
  readonly stallTimeoutMs?: number;
  /**
   * Whether the ring is tuned for local files and disks or for remote legs. The default is `local`.
   */
  readonly ringProfile?: RingProfile;
}

interface Flushable {
  sendQueued(): void;
  /** True if sending should wait for the next iteration. The loop then does not sleep. */
  readonly awaitsMoreReplies?: boolean;
}

/** A link whose send uses IOSQE_CQE_SKIP_SUCCESS, and so produces a completion only on failure. */
interface SkipCqeSender {
  confirmSend(): void;
}

/**
 * A link that has processed a reply with MSG_PEEK, and must still remove those bytes from its
 * socket.
 */
interface PeekingReceiver {
  consumePeeked(): void;
}

/** The read of the eventfd through which the control thread wakes the loop. */
class WakeOp extends RingOp {
  private readonly plane: DataPlane;

  constructor(plane: DataPlane) {
    super();
    this.plane = plane;
  }

  onComplete(): void {
    this.plane.onWake();
  }
}

/**
 * Owns the ring, arena, sockets and devices of one thread. The thread sleeps only in
 * io_uring_enter(2).
 *
 * Each iteration resumes deferred work, runs the callbacks of completed bios, sends the replies
 * that are ready, enters the ring to submit and wait, and reaps the completions.
 */
export class DataPlane implements StreamHost<UringStream> {
  readonly ring: IoUring;
  /** The queue of completed bios whose callbacks the next iteration runs. */
  readonly loop: Loop;
  readonly memory: RingMemory;
  readonly arena: Arena;
  readonly engine: UringEngine;
  readonly streams = new Set<UringStream>();
  readonly clock = new DataPlaneClock();
  linkCount = 0;
  readonly freeLinkBuffers: LinkBuffers[] = [];
  /** Called when the control thread has signaled the eventfd. */
  onMessage: () => void = () => undefined;
  /**
   * The offset in `memory` of the streams' receive buffers, which follow the arena and its spare
   * slots.
   */
  private readonly recvBuffersOffset: number;
  private readonly flushQueue = new Queue<Flushable>(64);
  /** Streams that have yielded to others and still have input to process. */
  private readonly runQueue = new Queue<UringStream>(64);
  /**
   * Streams that are holding back their next receive in order to chain it to the send of a reply
   * with IOSQE_IO_LINK.
   */
  private readonly deferredReceives = new Queue<UringStream>(64);
  /** Links whose last reply was only peeked at and is still in the socket. */
  private readonly peekedLinks = new Queue<PeekingReceiver>(64);
  private readonly skipCqeSenders = new Queue<SkipCqeSender>(64);
  private readonly stallWatch: StallWatch;
  private readonly workerWaker: WorkerWaker;
  private readonly freeRecvSlots: number[] = [];
  private readonly freeScratch: ScratchBuffer[] = [];
  private readonly wakeOp = new WakeOp(this);
  private readonly wakeScratch: ScratchBuffer;
  private readonly wakeFd: number;
  private hasWork = false;
  private stopping = false;
  private readonly busyPoll = new BusyPollPolicy();
  /**
   * A struct io_uring_getevents_arg, followed at byte 32 by the struct __kernel_timespec that it
   * points to.
   */
  private readonly timeoutScratch: ScratchBuffer;

  constructor(options: DataPlaneOptions, wakeFd: number) {
    this.ring = new IoUring(SQ_ENTRIES, options.ringProfile);
    this.loop = new Loop({
      wake: () => {
        this.hasWork = true;
      },
      block: () => false,
    });
    const { arenaBytes, maxConnections } = options;
    this.recvBuffersOffset = arenaBytes + maxConnections * SPARE_SLOT_BYTES;
    this.memory = new RingMemory(this.recvBuffersOffset + maxConnections * RECV_BUFFER_BYTES);
    this.arena = new Arena(this.memory.bytes, this.loop, arenaBytes, maxConnections);
    this.engine = new UringEngine(this.ring, this.loop, this.memory, this.clock);
    for (let i = maxConnections - 1; i >= 0; i -= 1) this.freeRecvSlots.push(i);
    this.wakeFd = wakeFd;
    this.workerWaker = new WorkerWaker(this.ring, this.clock);
    this.stallWatch = new StallWatch(this, options.stallTimeoutMs ?? STALL_TIMEOUT_MS);
    this.wakeScratch = this.memory.allocateScratch(16);
    this.ring.register(this.wakeOp);
    this.timeoutScratch = this.memory.allocateScratch(48);
    const { address, words } = this.timeoutScratch;
    const high = Math.floor((address + 32) / 4294967296);
    words[4] = address + 32 - high * 4294967296;
    words[5] = high;
  }

  /**
   * Starts serving a client that has finished the NBD handshake. `earlyData` holds the bytes that
   * were received after the handshake. The stream takes ownership of `socket`, and calls `onClosed`
   * once after closing it. Returns null, and leaves `socket` open, if the connection limit has been
   * reached.
   */
  connect(
    socket: ClientSocket,
    target: Export,
    earlyData: Uint8Array,
    onClosed: (failure: string, byRequest: boolean) => void,
    agreement = DEFAULT_NEGOTIATED,
    onErrorReply: (() => void) | null = null,
  ): UringStream | null {
    const slot = this.freeRecvSlots.pop();
    if (slot === undefined) return null;
    const scratch = this.freeScratch.pop() ?? this.memory.allocateScratch(MESSAGE_BUFFERS_BYTES);
    const recvBufferOffset = this.recvBuffersOffset + slot * RECV_BUFFER_BYTES;
    const stream = new UringStream(this, socket, { recvBufferOffset, scratch }, onClosed);
    this.streams.add(stream);
    stream.begin(new Session(target, this.arena, stream, agreement, onErrorReply), earlyData);
    return stream;
  }

  setStallTimeout(timeoutMs: number): void {
    this.stallWatch.setTimeout(timeoutMs);
  }

  /**
   * Queues a stream or link, so that its `sendQueued` is called before the loop next enters the
   * ring.
   */
  scheduleFlush(stream: Flushable): void {
    this.flushQueue.push(stream);
  }

  get isBudgetExhausted(): boolean {
    return this.engine.inlineBudgetBytes <= 0;
  }

  get hasQueuedStreams(): boolean {
    return this.runQueue.length > 0;
  }

  /**
   * Queues a stream that has yielded to other streams, so that a later iteration calls its
   * `resume`.
   */
  scheduleStream(stream: UringStream): void {
    this.runQueue.push(stream);
  }

  /**
   * True if recent busy polls have succeeded, so that the loop will poll again before it sleeps.
   */
  get isBusyPolling(): boolean {
    return this.busyPoll.isEffective;
  }

  /**
   * True if the loop may busy-wait for a client's next request. This requires successful recent
   * polls, a single stream, and no operations in flight except those that wait for input.
   */
  get mayPollForClient(): boolean {
    return this.busyPoll.isEffective && this.streams.size === 1 && this.isIdle;
  }

  deferReceive(stream: UringStream): void {
    this.deferredReceives.push(stream);
  }

  deferConsume(link: PeekingReceiver): void {
    this.peekedLinks.push(link);
  }

  trackSkipCqeSend(link: SkipCqeSender): void {
    this.skipCqeSenders.push(link);
  }

  onStreamClosed(stream: UringStream): void {
    this.streams.delete(stream);
    this.freeRecvSlots.push((stream.recvBufferOffset - this.recvBuffersOffset) / RECV_BUFFER_BYTES);
    this.freeScratch.push(stream.scratch);
    stream.onClosed(stream.failure, stream.session?.hasReceivedDisc === true);
  }

  /**
   * Runs the loop, blocking the thread, until `stop` has been called and all streams have closed.
   * Then cancels the remaining operations and closes the ring. The memory is unmapped only if all
   * operations ended within `CANCEL_TIMEOUT_MS`.
   */
  run(): void {
    this.armWake();
    // After `stop`, keep running until all streams have finished closing.
    while (!this.stopping || this.streams.size > 0) this.runIteration(true);
    const isDrained = this.ring.cancelAll(CANCEL_TIMEOUT_MS);
    this.ring.close();
    // Unmap the memory only if all operations have ended. If an operation on a hung leg could not
    // be canceled, the kernel may still write to the memory.
    if (isDrained) this.memory.unmap();
  }

  /**
   * Runs one iteration without sleeping. Tests use this to drive the data plane from their own
   * loop.
   */
  poll(): void {
    this.runIteration(false);
  }

  /**
   * Cancels all operations and closes all clients after an internal error. No further I/O starts, but
   * disk I/O may still be in flight (`IoUring.waitForDiskIo`).
   */
  abort(): void {
    this.ring.discardUnsubmitted();
    this.ring.cancelAll(CANCEL_TIMEOUT_MS);
    for (const stream of this.streams) stream.abort();
  }

  /** Closes the ring. Only the eventfd read and the receives of idle clients may be in flight. */
  close(): void {
    this.ring.close();
  }

  /** Makes `run` return once all streams have closed. */
  stop(): void {
    this.stopping = true;
    // Set `hasWork` to keep the loop from sleeping, because `stop` may be called just before the
    // loop would go to sleep.
    this.hasWork = true;
  }

  onWake(): void {
    this.armWake();
    this.onMessage();
  }

  private runIteration(maySleep: boolean): void {
    this.hasWork = false;
    this.engine.runDeferred();
    this.runQueuedStreams();
    this.clock.tick();
    this.loop.run();
    const hasReplies = this.flushQueue.length > 0;
    this.sendReplies();
    this.armDeferredReceives();
    this.workerWaker.update();
    // If operations are about to be submitted anyway, also remove the peeked replies from their
    // sockets, so that both share one system call.
    if (this.ring.unsubmitted > 0) this.consumePeekedReplies();
    if (this.hasWork || this.hasDeferredWork || !maySleep) this.ring.enter(0);
    // Busy-poll instead of sleeping in two cases. The first is that no disk I/O is awaited, since
    // disk I/O takes longer than a poll lasts. The second is that replies were just sent, since the
    // client then usually sends its next request during the poll.
    else if (this.busyPoll.shouldPoll && (this.isIdle || hasReplies)) this.pollOrSleep();
    else this.sleep();
    this.clock.tick();
    this.reap();
    if (!this.clock.isEmpty) this.clock.fireDue();
    this.stallWatch.armIfNeeded();
  }

  /** Returns true if work is queued for the next iteration, so that the loop must not sleep. */
  private get hasDeferredWork(): boolean {
    return this.engine.hasDeferred || this.runQueue.length > 0 || this.flushQueue.length > 0;
  }

  /**
   * Returns the number of operations that are in flight when the thread is idle: the eventfd read
   * and one receive per stream and per link. A link with a peeked reply has no receive in flight.
   */
  get idleOpCount(): number {
    return 1 + this.streams.size + this.linkCount - this.peekedLinks.length;
  }

  private get isIdle(): boolean {
    return this.ring.inFlight <= this.idleOpCount;
  }

  private sleep(): void {
    this.consumePeekedReplies();
    if (this.clock.isEmpty && !this.workerWaker.isArmed) {
      this.ring.enter(1);
      return;
    }
    const ms = Math.min(this.clock.untilNextMs(), this.workerWaker.untilNextMs(), MAX_SLEEP_MS);
    const seconds = Math.floor(ms / 1000);
    const words = this.timeoutScratch.words;
    words[8] = seconds;
    words[9] = 0;
    words[10] = Math.ceil((ms - seconds * 1000) * 1e6);
    words[11] = 0;
    this.ring.enter(1, this.timeoutScratch.address);
  }

  private pollOrSleep(): void {
    const { ring, busyPoll } = this;
    ring.enter(0);
    if (ring.hasCompletions) return;
    const startUs = stopwatchUs();
    do {
      // Yield the CPU if this thread has connections to remote legs, because the server whose reply
      // is awaited may need this CPU.
      if (this.linkCount > 0) yieldCpu();
      if (!ring.hasTaskrunFlag) ring.enter(0);
      for (let i = 0; i < POLLS_PER_CLOCK_READ; i += 1) {
        if (!ring.hasPendingWork) continue;
        if (this.linkCount > 0 && elapsedUs(startUs, stopwatchUs()) > MAX_YIELD_US)
          busyPoll.recordMiss();
        else busyPoll.recordHit();
        if (!ring.hasCompletions) ring.enter(0);
        return;
      }
    } while (elapsedUs(startUs, stopwatchUs()) < BUSY_POLL_US);
    busyPoll.recordMiss();
    this.sleep();
  }

  /**
   * Resumes up to `STREAMS_PER_ITERATION` queued streams in FIFO order, and stops early if the
   * inline budget is spent. Streams that this iteration does not reach go first in the next.
   */
  private runQueuedStreams(): void {
    let count = Math.min(this.runQueue.length, STREAMS_PER_ITERATION);
    while (count > 0 && !this.isBudgetExhausted) {
      this.runQueue.shift()?.resume();
      count -= 1;
    }
  }

  private sendReplies(): void {
    let count = this.flushQueue.length;
    while (count > 0) {
      const sender = this.flushQueue.shift();
      assert(sender !== undefined, 'the flush queue is unexpectedly empty');
      if (sender.awaitsMoreReplies === true) this.flushQueue.push(sender);
      else sender.sendQueued();
      count -= 1;
    }
  }

  private armDeferredReceives(): void {
    while (this.deferredReceives.length > 0) this.deferredReceives.shift()?.armDeferredReceive();
  }

  /**
   * Dispatches all completions, then lets links confirm the sends that succeeded without a
   * completion.
   */
  private reap(): void {
    this.ring.reap();
    let count = this.skipCqeSenders.length;
    while (count > 0) {
      this.skipCqeSenders.shift()?.confirmSend();
      count -= 1;
    }
  }

  private consumePeekedReplies(): void {
    while (this.peekedLinks.length > 0) this.peekedLinks.shift()?.consumePeeked();
  }

  private armWake(): void {
    assert(!this.wakeOp.inFlight, 'the wake-up was armed twice');
    this.ring.prepare(this.wakeOp, IORING_OP.READ, this.wakeFd, this.wakeScratch.address, 8, 0, 0);
  }
}

/**
 * How often a busy poll checks the ring between two reads of the clock. This many checks take less
 * than a microsecond.
 */
const POLLS_PER_CLOCK_READ = 32;
/**
 * A poll that loses the CPU for longer than this counts as a miss, because a sleeping thread would
 * have been woken immediately.
 */
const MAX_YIELD_US = 500;
const MAX_SLEEP_MS = 3_600_000;
const STALL_TIMEOUT_MS = 30_000;
/**
 * How long an exiting thread waits for canceled operations. Only operations on a hung leg take this
 * long.
 */
const CANCEL_TIMEOUT_MS = 1000;

/**
 * The maximum duration of one busy poll. For comparison, waking a thread on an idle CPU takes 15-20
 * us.
 */
const BUSY_POLL_US = 50;

const MAX_SCORE = 32;
const MISS_PENALTY = 4;
const MIN_BACKOFF_ITERATIONS = 64;
const MAX_BACKOFF_ITERATIONS = 4096;

/**
 * An adaptive busy-polling policy.
 *
 * Polling helps if the next request arrives during the poll (a hit). Polling never helps if the
 * client runs on the same CPU, because the poll then delays the client. The policy therefore scores
 * its own results: a hit adds one point, up to `MAX_SCORE`, and a miss subtracts `MISS_PENALTY`
 * points. When the score drops to zero, the policy skips a number of loop iterations (the backoff).
 * That number doubles with each further miss, up to `MAX_BACKOFF_ITERATIONS`. An idle event loop
 * uses no CPU, because the loop polls only once after doing work and then sleeps.
 *
 * The policy never polls on a machine with one CPU. It counts the CPUs of the machine and ignores
 * this process's affinity mask, because polling is useful precisely when the daemon is pinned to
 * one CPU and the client runs on another.
 */
class BusyPollPolicy {
  private readonly hasMultipleCpus = cpus().length > 1;
  private score = 0;
  private backoffLeft = 0;
  private nextBackoff = MIN_BACKOFF_ITERATIONS;

  /**
   * Returns true if the loop should poll now. Each read also counts down the backoff by one
   * iteration.
   */
  get shouldPoll(): boolean {
    if (!this.hasMultipleCpus) return false;
    if (this.backoffLeft === 0) return true;
    this.backoffLeft -= 1;
    return false;
  }

  get isEffective(): boolean {
    return this.score > 0;
  }

  recordHit(): void {
    if (this.score < MAX_SCORE) this.score += 1;
    this.nextBackoff = MIN_BACKOFF_ITERATIONS;
  }

  recordMiss(): void {
    this.score -= MISS_PENALTY;
    if (this.score > 0) return;
    this.score = 0;
    this.backoffLeft = this.nextBackoff;
    if (this.nextBackoff < MAX_BACKOFF_ITERATIONS) this.nextBackoff *= 2;
  }
}
