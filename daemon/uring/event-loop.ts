import { assert } from '../../core/base/assert.ts';
import { Ring as Queue } from '../../core/base/ring.ts';
import { Arena, SPARE_BYTES } from '../../core/block/arena.ts';
import { Loop } from '../../core/block/loop.ts';
import type { Export } from '../../core/export/export.ts';
import { Session } from '../../core/export/session.ts';
import { PLAIN, type Agreement } from '../../core/nbd/negotiated.ts';
import { OP } from './abi.ts';
import { UringEngine } from './engine.ts';
import { Memory, type Room } from './memory.ts';
import { OUTBOX_BYTES } from './message-buffers.ts';
import type { LinkPlace } from './remote-link.ts';
import { Ring, RingOp } from './ring.ts';
import { PLANE_ENTRIES, type RingUse } from './setup.ts';
import { Spin, SPIN_US } from './busy-poll.ts';
import { StallWatch } from './stall-watch.ts';
import { elapsedUs, stopwatchUs } from './stopwatch.ts';
import type { StreamFds, StreamHost } from './stream-host.ts';
import { GULP_BYTES, TURN_STREAMS } from './stream-sizes.ts';
import { UringStream } from './stream.ts';
import { yieldCpu } from './syscall.ts';
import { PlaneTimers } from './timers.ts';

export interface PlaneOptions {
  /** Payload memory, a power of two, 64 MiB or more. */
  readonly arenaBytes: number;
  readonly maxConnections: number;
  /** A client that holds memory others wait for, and does not move for this long, is dropped. */
  readonly stallTimeoutMs?: number;
  /** What its ring is made for; without it, for files. */
  readonly use?: RingUse;
}

/** Somebody with something to send. */
interface Sender {
  flushReplies(): void;
  /** It had better wait for the next turn, which comes without sleeping. */
  readonly awaitsMoreReplies?: boolean;
}

/** Somebody who has sent something that ends only if it fails. */
interface SilentSender {
  hasSent(): void;
}

/** Somebody who has left a reply in its socket. */
interface ReplyLeaver {
  takeReply(): void;
}

class WakeOp extends RingOp {
  private readonly plane: DataPlane;

  constructor(plane: DataPlane) {
    super();
    this.plane = plane;
  }

  ended(): void {
    this.plane.woken();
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
  readonly ring: Ring;
  readonly loop: Loop;
  readonly memory: Memory;
  readonly arena: Arena;
  readonly engine: UringEngine;
  readonly streams = new Set<UringStream>();
  readonly clock = new PlaneTimers();
  /** Connections to remote legs. */
  links = 0;
  readonly linkPlaces: LinkPlace[] = [];
  onMessage: () => void = () => undefined;
  /** Where the streams' gulps begin: behind the arena and its spare slots. */
  private readonly gulpsAt: number;
  private readonly flushes = new Queue<Sender>(64);
  /** Streams that have more to take than one turn's part. */
  private readonly waiting = new Queue<UringStream>(64);
  /** Streams that receive when they have replied. */
  private readonly late = new Queue<UringStream>(64);
  /** Legs whose last reply is still in its socket. */
  private readonly left = new Queue<ReplyLeaver>(64);
  private readonly silent = new Queue<SilentSender>(64);
  private readonly stalls: StallWatch;
  private readonly freeGulps: number[] = [];
  private readonly rooms: Room[] = [];
  private readonly wakeOp = new WakeOp(this);
  private readonly wakeRoom: Room;
  private readonly wakeFd: number;
  private hasWork = false;
  private stopping = false;
  private readonly spin = new Spin();
  /** struct io_uring_getevents_arg, and behind it the struct __kernel_timespec it points to. */
  private readonly timeoutRoom: Room;

  constructor(options: PlaneOptions, wakeFd: number) {
    this.ring = new Ring(PLANE_ENTRIES, options.use);
    this.loop = new Loop({
      wake: () => {
        this.hasWork = true;
      },
      block: () => false,
    });
    const { arenaBytes, maxConnections } = options;
    this.gulpsAt = arenaBytes + maxConnections * SPARE_BYTES;
    this.memory = new Memory(this.gulpsAt + maxConnections * GULP_BYTES);
    this.arena = new Arena(this.memory.bytes, this.loop, arenaBytes, maxConnections);
    this.engine = new UringEngine(this.ring, this.loop, this.memory);
    for (let i = maxConnections - 1; i >= 0; i -= 1) this.freeGulps.push(i);
    this.wakeFd = wakeFd;
    this.stalls = new StallWatch(this, options.stallTimeoutMs ?? STALL_TIMEOUT_MS);
    this.wakeRoom = this.memory.carve(16);
    this.ring.register(this.wakeOp);
    this.timeoutRoom = this.memory.carve(48);
    const { address, words } = this.timeoutRoom;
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
    early: Uint8Array,
    ended: (failure: string) => void,
    agreed: Agreement = PLAIN,
  ): UringStream | null {
    const place = this.freeGulps.pop();
    if (place === undefined) return null;
    const room = this.rooms.pop() ?? this.memory.carve(OUTBOX_BYTES);
    const gulpAt = this.gulpsAt + place * GULP_BYTES;
    const stream = new UringStream(this, fds, { gulpAt, room }, ended);
    this.streams.add(stream);
    stream.begin(new Session(target, this.arena, stream, agreed), early);
    return stream;
  }

  setStallTimeout(timeoutMs: number): void {
    this.stalls.setTimeout(timeoutMs);
  }

  wantsFlush(stream: Sender): void {
    this.flushes.push(stream);
  }

  get isFull(): boolean {
    return this.engine.inPlaceBytes <= 0;
  }

  get isCrowded(): boolean {
    return this.waiting.length > 0;
  }

  wantsTurn(stream: UringStream): void {
    this.waiting.push(stream);
  }

  get looksBeforeSleeping(): boolean {
    return this.spin.pays;
  }

  get maySpinForClient(): boolean {
    return this.spin.pays && this.streams.size === 1 && this.isQuiet;
  }

  receivesLate(stream: UringStream): void {
    this.late.push(stream);
  }

  leavesReply(link: ReplyLeaver): void {
    this.left.push(link);
  }

  sendsSilently(link: SilentSender): void {
    this.silent.push(link);
  }

  streamClosed(stream: UringStream): void {
    this.streams.delete(stream);
    this.freeGulps.push((stream.gulpAt - this.gulpsAt) / GULP_BYTES);
    this.rooms.push(stream.room);
    stream.ended(stream.failure);
  }

  /** Serves until `stop`, then gives everything back. Blocks the thread. */
  run(): void {
    this.armWake();
    // Clients whose device has ended are on their way out.
    while (!this.stopping || this.streams.size > 0) this.turn(true);
    const isOver = this.ring.takeBackAll(LAST_MS);
    this.ring.close();
    // A leg that does not answer may still write to it.
    if (isOver) this.memory.unmap();
  }

  /** One turn without sleeping, for a thread that has a loop of its own (tests). */
  poll(): void {
    this.turn(false);
  }

  /** After a broken promise: ends every connection. Its memory stays, the kernel may still be using it. */
  breakOff(): void {
    for (const stream of this.streams) stream.breakOff();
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

  woken(): void {
    this.armWake();
    this.onMessage();
  }

  private turn(maySleep: boolean): void {
    this.hasWork = false;
    this.engine.refill();
    this.continueStreams();
    this.clock.tick();
    this.loop.run();
    this.engine.throttle.judge();
    const hasReplies = this.flushes.length > 0;
    this.sendReplies();
    this.receiveLate();
    // Behind the next requests, in the same system call.
    if (this.ring.unsent > 0) this.takeReplies();
    if (this.hasWork || this.hasMore || !maySleep) this.ring.enter(0);
    // A disk takes longer than a spin. A client that has just been answered does not.
    else if (this.spin.isWorthIt && (this.isQuiet || hasReplies)) this.spinOrSleep();
    else this.sleep();
    this.clock.tick();
    this.reap();
    if (!this.clock.isEmpty) this.clock.run();
    this.engine.throttle.judge();
    this.stalls.look();
  }

  /** Something was put off to the next turn. */
  private get hasMore(): boolean {
    return this.engine.hasWaiting || this.waiting.length > 0 || this.flushes.length > 0;
  }

  /** Receives that are nearly always in the ring: the wake-up's, each client's, each remote link's. */
  get standing(): number {
    return 1 + this.streams.size + this.links - this.left.length;
  }

  /** Nothing is under way but receives. */
  private get isQuiet(): boolean {
    return this.ring.inFlight <= this.standing;
  }

  /** Until something completes, or a timer is due. */
  private sleep(): void {
    this.takeReplies();
    if (this.clock.isEmpty) {
      this.ring.enter(1);
      return;
    }
    const ms = Math.min(this.clock.untilNextMs(), MAX_SLEEP_MS);
    const seconds = Math.floor(ms / 1000);
    const words = this.timeoutRoom.words;
    words[8] = seconds;
    words[9] = 0;
    words[10] = Math.ceil((ms - seconds * 1000) * 1e6);
    words[11] = 0;
    this.ring.enter(1, this.timeoutRoom.address);
  }

  private spinOrSleep(): void {
    const { ring, spin } = this;
    ring.enter(0);
    if (ring.hasCompletions) return;
    const began = stopwatchUs();
    do {
      // The servers of remote legs may share our CPUs: what we wait for is their work.
      if (this.links > 0) yieldCpu();
      if (!ring.tellsWork) ring.enter(0);
      for (let i = 0; i < LOOKS_PER_CLOCK; i += 1) {
        if (!ring.hasNews) continue;
        if (this.links > 0 && elapsedUs(began, stopwatchUs()) > HOGGED_US) spin.lost();
        else spin.won();
        if (!ring.hasCompletions) ring.enter(0);
        return;
      }
    } while (elapsedUs(began, stopwatchUs()) < SPIN_US);
    spin.lost();
    this.sleep();
  }

  /** One after the other, a few requests each. Whom this turn does not reach is first in the next. */
  private continueStreams(): void {
    let count = Math.min(this.waiting.length, TURN_STREAMS);
    while (count > 0 && !this.isFull) {
      this.waiting.shift()?.goOn();
      count -= 1;
    }
  }

  private sendReplies(): void {
    let count = this.flushes.length;
    while (count > 0) {
      const sender = this.flushes.shift();
      assert(sender !== undefined, 'a sender vanished');
      if (sender.awaitsMoreReplies === true) this.flushes.push(sender);
      else sender.flushReplies();
      count -= 1;
    }
  }

  /** From those whose reply was not ready, or left without the receive. */
  private receiveLate(): void {
    while (this.late.length > 0) this.late.shift()?.receiveAtLast();
  }

  private reap(): void {
    this.ring.reap();
    let count = this.silent.length;
    while (count > 0) {
      this.silent.shift()?.hasSent();
      count -= 1;
    }
  }

  private takeReplies(): void {
    while (this.left.length > 0) this.left.shift()?.takeReply();
  }

  private armWake(): void {
    assert(!this.wakeOp.inFlight, 'the wake-up was armed twice');
    this.ring.prepare(this.wakeOp, OP.READ, this.wakeFd, this.wakeRoom.address, 8, 0, 0);
  }
}

/** Looks at the ring between two looks at the clock: a fraction of a microsecond. */
const LOOKS_PER_CLOCK = 32;
/** Who yields to others for so long had better have slept: a sleeper is woken at once. */
const HOGGED_US = 500;
const MAX_SLEEP_MS = 3_600_000;
const STALL_TIMEOUT_MS = 30_000;
/** For what a thread that ends takes back: it comes at once, but from a leg that does not answer. */
const LAST_MS = 1000;
