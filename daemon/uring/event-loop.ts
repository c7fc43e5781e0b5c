import { assert } from '../../core/base/assert.ts';
import { Ring as Queue } from '../../core/base/ring.ts';
import { Arena, SPARE_SLOT_BYTES } from '../../core/block/arena.ts';
import { Loop } from '../../core/block/loop.ts';
import type { Export } from '../../core/export/export.ts';
import { Session } from '../../core/export/session.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../../core/nbd/negotiated.ts';
import { IORING_OP } from './abi.ts';
import { UringEngine } from './engine.ts';
import { RingMemory, type ScratchBuffer } from './memory.ts';
import { MESSAGE_BUFFERS_BYTES } from './message-buffers.ts';
import type { LinkBuffers } from './remote-link.ts';
import { IoUring, RingOp } from './ring.ts';
import { SQ_ENTRIES, type RingProfile } from './setup.ts';
import { BusyPollPolicy, BUSY_POLL_US } from './busy-poll.ts';
import { StallWatch } from './stall-watch.ts';
import { elapsedUs, stopwatchUs } from './stopwatch.ts';
import type { StreamFds, StreamHost } from './stream-host.ts';
import { RECV_BUFFER_BYTES, STREAMS_PER_ITERATION } from './stream-sizes.ts';
import { UringStream } from './stream.ts';
import { yieldCpu } from './syscall.ts';
import { DataPlaneClock } from './timers.ts';

export interface DataPlaneOptions {
  /** Payload memory, a power of two, 64 MiB or more. */
  readonly arenaBytes: number;
  readonly maxConnections: number;
  /** A client that holds memory others wait for, and does not move for this long, is dropped. */
  readonly stallTimeoutMs?: number;
  /** What its ring is made for; without it, for files. */
  readonly ringProfile?: RingProfile;
}

/** Somebody with something to send. */
interface Flushable {
  flushReplies(): void;
  /** It had better wait for the next turn, which comes without sleeping. */
  readonly awaitsMoreReplies?: boolean;
}

/** Somebody who has sent something that ends only if it fails. */
interface SkipCqeSender {
  confirmSend(): void;
}

/** Somebody who has left a reply in its socket. */
interface PeekingReceiver {
  consumePeeked(): void;
}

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
 * A data plane: one thread that owns a ring, an arena, sockets and devices, and sleeps only in
 * io_uring_enter.
 *
 *   go on with what was put off -> run what has ended -> send the replies that are ready
 *     -> enter the ring -> reap -> again
 */
export class DataPlane implements StreamHost<UringStream> {
  readonly ring: IoUring;
  readonly loop: Loop;
  readonly memory: RingMemory;
  readonly arena: Arena;
  readonly engine: UringEngine;
  readonly streams = new Set<UringStream>();
  readonly clock = new DataPlaneClock();
  /** Connections to remote legs. */
  linkCount = 0;
  readonly freeLinkBuffers: LinkBuffers[] = [];
  onMessage: () => void = () => undefined;
  /** Where the streams' gulps begin: behind the arena and its spare slots. */
  private readonly recvBuffersOffset: number;
  private readonly flushQueue = new Queue<Flushable>(64);
  /** Streams that have more to take than one turn's part. */
  private readonly runQueue = new Queue<UringStream>(64);
  /** Streams that receive when they have replied. */
  private readonly deferredReceives = new Queue<UringStream>(64);
  /** Legs whose last reply is still in its socket. */
  private readonly peekedLinks = new Queue<PeekingReceiver>(64);
  private readonly skipCqeSenders = new Queue<SkipCqeSender>(64);
  private readonly stallWatch: StallWatch;
  private readonly freeRecvSlots: number[] = [];
  private readonly freeScratch: ScratchBuffer[] = [];
  private readonly wakeOp = new WakeOp(this);
  private readonly wakeScratch: ScratchBuffer;
  private readonly wakeFd: number;
  private hasWork = false;
  private stopping = false;
  private readonly busyPoll = new BusyPollPolicy();
  /** struct io_uring_getevents_arg, and behind it the struct __kernel_timespec it points to. */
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
    this.engine = new UringEngine(this.ring, this.loop, this.memory);
    for (let i = maxConnections - 1; i >= 0; i -= 1) this.freeRecvSlots.push(i);
    this.wakeFd = wakeFd;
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
   * Serves a client; its descriptors are the stream's to close. `ended` is called once, when they are
   * closed. Null: no place for one more.
   */
  connect(
    fds: StreamFds,
    target: Export,
    earlyData: Uint8Array,
    onClosed: (failure: string) => void,
    agreement: NegotiatedOptions = DEFAULT_NEGOTIATED,
  ): UringStream | null {
    const slot = this.freeRecvSlots.pop();
    if (slot === undefined) return null;
    const scratch = this.freeScratch.pop() ?? this.memory.allocateScratch(MESSAGE_BUFFERS_BYTES);
    const recvBufferOffset = this.recvBuffersOffset + slot * RECV_BUFFER_BYTES;
    const stream = new UringStream(this, fds, { recvBufferOffset, scratch }, onClosed);
    this.streams.add(stream);
    stream.begin(new Session(target, this.arena, stream, agreement), earlyData);
    return stream;
  }

  setStallTimeout(timeoutMs: number): void {
    this.stallWatch.setTimeout(timeoutMs);
  }

  scheduleFlush(stream: Flushable): void {
    this.flushQueue.push(stream);
  }

  get isBudgetExhausted(): boolean {
    return this.engine.inlineBudgetBytes <= 0;
  }

  get hasQueuedStreams(): boolean {
    return this.runQueue.length > 0;
  }

  scheduleStream(stream: UringStream): void {
    this.runQueue.push(stream);
  }

  get isBusyPolling(): boolean {
    return this.busyPoll.isEffective;
  }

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
    stream.onClosed(stream.failure);
  }

  /** Serves until `stop`, then gives everything back. Blocks the thread. */
  run(): void {
    this.armWake();
    // Clients whose device has ended are on their way out.
    while (!this.stopping || this.streams.size > 0) this.runIteration(true);
    const isDrained = this.ring.cancelAll(CANCEL_TIMEOUT_MS);
    this.ring.close();
    // A leg that does not answer may still write to it.
    if (isDrained) this.memory.unmap();
  }

  /** One turn without sleeping, for a thread that has a loop of its own (tests). */
  poll(): void {
    this.runIteration(false);
  }

  /** After a broken promise: ends every connection. Its memory stays, the kernel may still be using it. */
  abort(): void {
    for (const stream of this.streams) stream.abort();
    this.ring.close();
  }

  /** Nothing is in flight but the wake-up and the receives of idle clients. */
  close(): void {
    this.ring.close();
  }

  stop(): void {
    this.stopping = true;
    // Whoever says so may do it from a completion, just before the plane would sleep.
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
    this.engine.inlineWriteGate.endBatch();
    const hasReplies = this.flushQueue.length > 0;
    this.sendReplies();
    this.armDeferredReceives();
    // Behind the next requests, in the same system call.
    if (this.ring.unsubmitted > 0) this.consumePeekedReplies();
    if (this.hasWork || this.hasDeferredWork || !maySleep) this.ring.enter(0);
    // A disk takes longer than a spin. A client that has just been answered does not.
    else if (this.busyPoll.shouldPoll && (this.isIdle || hasReplies)) this.pollOrSleep();
    else this.sleep();
    this.clock.tick();
    this.reap();
    if (!this.clock.isEmpty) this.clock.fireDue();
    this.engine.inlineWriteGate.endBatch();
    this.stallWatch.armIfNeeded();
  }

  /** Something was put off to the next turn. */
  private get hasDeferredWork(): boolean {
    return this.engine.hasDeferred || this.runQueue.length > 0 || this.flushQueue.length > 0;
  }

  /** Receives that are nearly always in the ring: the wake-up's, each client's, each remote link's. */
  get idleOpCount(): number {
    return 1 + this.streams.size + this.linkCount - this.peekedLinks.length;
  }

  /** Nothing is under way but receives. */
  private get isIdle(): boolean {
    return this.ring.inFlight <= this.idleOpCount;
  }

  /** Until something completes, or a timer is due. */
  private sleep(): void {
    this.consumePeekedReplies();
    if (this.clock.isEmpty) {
      this.ring.enter(1);
      return;
    }
    const ms = Math.min(this.clock.untilNextMs(), MAX_SLEEP_MS);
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
      // The servers of remote legs may share our CPUs: what we wait for is their work.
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

  /** One after the other, a few requests each. Whom this turn does not reach is first in the next. */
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
      assert(sender !== undefined, 'a sender vanished');
      if (sender.awaitsMoreReplies === true) this.flushQueue.push(sender);
      else sender.flushReplies();
      count -= 1;
    }
  }

  /** From those whose reply was not ready, or left without the receive. */
  private armDeferredReceives(): void {
    while (this.deferredReceives.length > 0) this.deferredReceives.shift()?.armDeferredReceive();
  }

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

/** Looks at the ring between two looks at the clock: a fraction of a microsecond. */
const POLLS_PER_CLOCK_READ = 32;
/** Who yields to others for so long had better have slept: a sleeper is woken at once. */
const MAX_YIELD_US = 500;
const MAX_SLEEP_MS = 3_600_000;
const STALL_TIMEOUT_MS = 30_000;
/** For what a thread that ends takes back: it comes at once, but from a leg that does not answer. */
const CANCEL_TIMEOUT_MS = 1000;
